//! The checks for `on_conflict = "queue"`: a worker must be able to call the function with the
//! stored arguments and its own state.

use crate::args::Args;
use crate::async_trait;
use crate::borrowed_types::{self, Found, owned, ungrouped, written};
use crate::error::Errors;
use crate::item::Item;
use crate::option_value::{Policy, Time};
use crate::param_attributes;
use crate::params::{Param, ParamKind};
use crate::plan::{Argument, QueuePlan, Stored};
use crate::syntax::plain;
use proc_macro2::{Span, TokenStream, TokenTree};
use quote::ToTokens;
use std::collections::BTreeSet;
use std::time::Duration;
use syn::ext::IdentExt;
use syn::parse::Parser;
use syn::{FnArg, GenericParam, Ident, LitStr, Safety, Type};

pub(crate) const DELAY: Duration = Duration::from_secs(1);

const ATTEMPTS: u32 = 20;

const QUEUE: &str = "`on_conflict = \"queue\"`";

/// Returns the job options, or `None` if `on_conflict` is not `"queue"` or a check failed.
pub(crate) fn check(args: &Args, item: &Item, errors: &mut Errors) -> Option<QueuePlan> {
    let Some(policy) = args.on_conflict.as_ref().filter(|given| given.value == Policy::Queue) else {
        // Skip this check if the value of `on_conflict` is invalid, because the user may have meant
        // "queue".
        if args.on_conflict.is_some() || !args.has("on_conflict") {
            check_no_queue_attributes(item, errors);
        }
        return None;
    };
    check_is_free(item, errors);
    if async_trait::is_rewritten(&item.sig) {
        // Skip the other checks: they would report code that `#[async_trait]` generated.
        return None;
    }
    check_is_safe(item, errors);
    check_is_not_generic(item, errors);
    check_no_cfg(item, errors);
    let arguments: Vec<Argument> = item
        .sig
        .inputs
        .iter()
        .zip(&item.params)
        .filter_map(|(arg, param)| match arg {
            FnArg::Receiver(_) => None,
            FnArg::Typed(typed) => argument(param, &typed.pat.to_token_stream(), &typed.ty, errors),
        })
        .collect();
    check_names(&arguments, errors);
    check_states(&arguments, errors);
    let policy_token = policy.at.clone().into_iter().next();
    let delay = args.delay.as_ref().map(|given| given.value.clone());
    Some(QueuePlan {
        policy_span: policy_token.map_or_else(Span::call_site, |tree| tree.span()),
        delay: delay.unwrap_or(Time::Constant(DELAY)),
        attempts: args.attempts.as_ref().map_or(ATTEMPTS, |given| given.value),
        coalesce: args.coalesce.as_ref().is_some_and(|given| given.value),
        formerly: former_paths(args, errors),
        arguments,
    })
}

/// Reports any `#[state]` or `#[serde(..)]`: both need `on_conflict = "queue"`.
fn check_no_queue_attributes(item: &Item, errors: &mut Errors) {
    for queue_attrs in item.params.iter().map(|param| &param.queue_attrs) {
        for attr in queue_attrs.state.iter().chain(&queue_attrs.serde) {
            let name = attr.path().to_token_stream();
            errors.over(
                attr,
                format!("`#[{name}]` on a parameter works only with {QUEUE}: set that option, or remove `#[{name}]`"),
            );
        }
    }
}

/// Reports an error unless the function is a free function: a worker has no `self` to call a method
/// on.
fn check_is_free(item: &Item, errors: &mut Errors) {
    let name = &item.sig.ident;
    let advice = "move the function out of its `impl` or trait, and pass shared values (such as a connection pool) \
        as `#[state]` parameters";
    if async_trait::is_rewritten(&item.sig) {
        let message =
            format!("{QUEUE} needs a free function, but `{name}` is a method under `#[async_trait]`: {advice}");
        errors.at(name.span(), message);
    } else if let Some(receiver) = item.sig.receiver() {
        let message = format!("{QUEUE} needs a free function, but `{name}` is a method: {advice}");
        errors.over(receiver, message);
    } else if let Some(this) =
        this_type(item.sig.inputs.to_token_stream()).or_else(|| this_type(item.sig.output.to_token_stream()))
    {
        errors.over(
            this,
            format!("{QUEUE} needs a free function, but `{name}` uses `Self`: {advice}"),
        );
    }
}

fn this_type(tokens: TokenStream) -> Option<TokenTree> {
    tokens.into_iter().find_map(|tree| match tree {
        TokenTree::Ident(ident) if ident == "Self" => Some(TokenTree::Ident(ident)),
        TokenTree::Group(group) => this_type(group.stream()),
        _ => None,
    })
}

fn check_is_safe(item: &Item, errors: &mut Errors) {
    if let Safety::Unsafe(keyword) = &item.sig.safety {
        errors.at(
            keyword.span,
            format!(
                "{QUEUE} does not allow an `unsafe fn`, because a worker cannot uphold its safety contract: \
                remove `unsafe`"
            ),
        );
    }
}

/// Reports generics, because a job does not record the caller's generic arguments.
fn check_is_not_generic(item: &Item, errors: &mut Errors) {
    for param in &item.sig.generics.params {
        let (what, instead) = match param {
            GenericParam::Lifetime(_) => ("lifetime", "remove the lifetime, and give the parameters owned types"),
            GenericParam::Type(_) => ("type parameter", "write a concrete type"),
            GenericParam::Const(_) => ("const parameter", "pass the value as an ordinary argument"),
        };
        let message =
            format!("{QUEUE} does not allow a generic function, because a job cannot store a {what}: {instead}");
        errors.over(param, message);
    }
}

/// Reports `#[cfg]` on parameters, because two builds that share a queue could have different
/// parameters for the same function.
fn check_no_cfg(item: &Item, errors: &mut Errors) {
    for attr in item.params.iter().flat_map(Param::cfgs) {
        errors.over(
            attr,
            format!(
                "{QUEUE} does not allow `#[cfg]` on a parameter, because a job needs the same arguments in every \
                 build: make the parameter an `Option`, or put `#[cfg]` on two versions of the function"
            ),
        );
    }
}

fn argument(param: &Param, pat: &TokenStream, ty: &Type, errors: &mut Errors) -> Option<Argument> {
    if check_state_attribute(param, errors) {
        let ty = state(pat, ty).map_err(|error| errors.push(error)).ok()?;
        return Some(Argument::State(Box::new(ty)));
    }
    let serde = param_attributes::serde(&param.queue_attrs.serde, errors);
    let owned = check_is_owned(pat, ty).map_err(|error| errors.push(error));
    let ParamKind::Named { name, .. } = &param.kind else {
        let problem = match &param.kind {
            ParamKind::Unnamed { .. } => "replace `_` with a name such as `_unused`",
            _ => "replace the pattern with a name, and destructure the value in the body",
        };
        errors.over(pat, format!("a job stores its arguments by name: {problem}"));
        return None;
    };
    owned.ok()?;
    Some(Argument::Stored(Box::new(Stored {
        name: name.clone(),
        ty: ty.clone(),
        aliases: serde.aliases,
        default: serde.default,
    })))
}

/// Returns true if the parameter has `#[state]`. Reports an error if that attribute is written
/// incorrectly.
fn check_state_attribute(param: &Param, errors: &mut Errors) -> bool {
    let queue_attrs = &param.queue_attrs;
    for attr in &queue_attrs.state {
        if attr.meta.require_path_only().is_err() {
            errors.over(
                attr,
                "`#[state]` takes no arguments: write just `#[state]`, and pass the value to the worker with \
                 `worker.state(value)`",
            );
        }
    }
    if let Some(second) = queue_attrs.state.get(1) {
        errors.over(second, "`#[state]` is given twice: write it once");
    }
    if !queue_attrs.state.is_empty() {
        for attr in &queue_attrs.serde {
            errors.over(
                attr,
                "a `#[state]` parameter is not stored, so `#[serde]` has no effect on it: \
                 remove `#[serde]` or `#[state]`",
            );
        }
    }
    !queue_attrs.state.is_empty()
}

/// Returns the `T` in a `#[state]` parameter of type `&T`. Any other type is an error.
fn state(pat: &TokenStream, ty: &Type) -> syn::Result<Type> {
    let shared = "a `#[state]` value is borrowed from the worker and shared between jobs";
    let Type::Reference(reference) = ungrouped(ty) else {
        let owned = owned(ungrouped(ty));
        let message = format!("{shared}, so the parameter must be a reference: write `#[state] {pat}: &{owned}`");
        return Err(syn::Error::new_spanned(ty, message));
    };
    let is_static = reference.lifetime.as_ref().is_some_and(|name| name.ident == "static");
    if reference.mutability.is_some() || is_static {
        let owned = owned(ungrouped(&reference.elem));
        let message =
            format!("{shared}, so the reference cannot be `mut` or `'static`: write `#[state] {pat}: &{owned}`");
        return Err(syn::Error::new_spanned(ty, message));
    }
    let elem = ungrouped(&reference.elem);
    let owned = owned(elem);
    if owned != written(elem) {
        let message = format!(
            "the type behind a `#[state]` reference must be `Sized`: write `&{owned}`, or wrap the value in your own \
             struct"
        );
        return Err(syn::Error::new_spanned(ty, message));
    }
    check_borrows_nothing(
        &reference.elem,
        "a `#[state]` value cannot contain borrowed data, because the worker keeps the value across jobs: use a \
         type without references or lifetime parameters",
    )?;
    Ok((*reference.elem).clone())
}

fn check_is_owned(pat: &TokenStream, ty: &Type) -> syn::Result<()> {
    if let Type::Reference(reference) = ungrouped(ty) {
        let elem = ungrouped(&reference.elem);
        let owned = owned(elem);
        let message = format!(
            "cannot store a reference in a job: write `{pat}: {owned}` to store the value, or \
             `#[state] {pat}: &{owned}` if the worker provides it (such as a connection pool)"
        );
        return Err(syn::Error::new_spanned(ty, message));
    }
    let if_borrowed = format!("{QUEUE} stores the arguments, and cannot store borrowed data: use an owned type");
    check_borrows_nothing(ty, &if_borrowed)
}

/// Fails if `ty` contains a borrow or `impl Trait`. `if_borrowed` is the message for a borrow.
fn check_borrows_nothing(ty: &Type, if_borrowed: &str) -> syn::Result<()> {
    match borrowed_types::find(ty) {
        None => Ok(()),
        Some(Found::Borrow(at)) => Err(syn::Error::new_spanned(at, if_borrowed)),
        Some(Found::Opaque(at)) => Err(syn::Error::new_spanned(
            at,
            format!("with {QUEUE}, a worker cannot know the type of an `impl Trait` parameter: write a concrete type"),
        )),
    }
}

/// Returns the paths in `formerly` (`crate_name::module::function`), and reports invalid ones.
///
/// The generated code rejects the function's current path, because a macro cannot know its module.
pub(crate) fn former_paths(args: &Args, errors: &mut Errors) -> Vec<LitStr> {
    let Some(given) = &args.formerly else { return Vec::new() };
    let mut seen = BTreeSet::new();
    for path in &given.value {
        let text = path.value();
        let segments: Vec<&str> = text.split("::").collect();
        let example = "write the old path starting with the crate name, as in `formerly = \"shop::old_name\"`";
        if !segments.iter().all(|segment| is_name(segment)) {
            errors.over(path, format!("`{text}` is not the path of a function: {example}"));
        } else if segments.len() < 2 || ["crate", "self", "super", "Self"].contains(&segments[0]) {
            let message = format!("`{text}` is not the full path of the function: {example}");
            errors.over(path, message);
        } else if !seen.insert(text.clone()) {
            errors.over(path, format!("`{text}` is given twice: write it once"));
        }
    }
    given.value.clone()
}

/// Returns true for an identifier. Keywords count too, because `r#type` is stored as `type`.
fn is_name(text: &str) -> bool {
    Ident::parse_any.parse_str(text).is_ok_and(|name| name == text)
}

/// Reports a `#[serde(alias)]` that another parameter already uses as its name or alias.
fn check_names(arguments: &[Argument], errors: &mut Errors) {
    let stored = || arguments.iter().filter_map(Argument::stored);
    let mut names: BTreeSet<String> = stored().map(|stored| plain(&stored.name)).collect();
    for alias in stored().flat_map(|stored| &stored.aliases) {
        let name = alias.value();
        if !names.insert(name.clone()) {
            let message = format!("`{name}` is already the name or an alias of a parameter: remove this alias");
            errors.over(alias, message);
        }
    }
}

/// Reports two `#[state]` parameters of the same type: a worker has one value of each type.
fn check_states(arguments: &[Argument], errors: &mut Errors) {
    let mut types = BTreeSet::new();
    for argument in arguments {
        if let Argument::State(ty) = argument
            && !types.insert(ty.to_token_stream().to_string())
        {
            let name = written(ty);
            errors.over(
                ty,
                format!(
                    "two `#[state]` parameters have the type `{name}`, but a worker holds only one value per type: \
                     use a newtype for one parameter, such as `struct Other({name});`"
                ),
            );
        }
    }
}

#[cfg(test)]
mod tests;
