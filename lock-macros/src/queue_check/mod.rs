//! The checks for `on_conflict = "queue"`: a worker must be able to call the function with the
//! stored arguments and its own state.

use crate::args::Args;
use crate::borrowed_types::{self, Found, owned, ungrouped, written};
use crate::error::Errors;
use crate::item::Item;
use crate::option_value::Time;
use crate::param_attributes;
use crate::params::{Param, ParamKind};
use crate::plan::{Argument, Key, QueuePlan, Stored};
use crate::syntax::plain;
use crate::used_variables;
use proc_macro2::{Span, TokenStream, TokenTree};
use quote::ToTokens;
use std::collections::BTreeSet;
use std::time::Duration;
use syn::ext::IdentExt;
use syn::parse::Parser;
use syn::{FnArg, GenericParam, Ident, LitStr, Receiver, ReceiverKind, Safety, Type, TypePath, TypeReference};

pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);

const ATTEMPTS: u32 = 20;

const QUEUE: &str = "`on_conflict = \"queue\"`";

const FREE_FUNCTION: &str =
    "move the attribute to a free function that calls the method through `#[state] service: &dyn YourTrait`";

const BORROWED_STATE: &str = "`self` and `#[state]` values cannot contain borrowed data, because the worker keeps \
    them across jobs: use a type without references or lifetime parameters";

/// Returns the job options, or `None` if `on_conflict` is not `"queue"` or a check failed.
pub(crate) fn check(args: &Args, item: &Item, errors: &mut Errors) -> Option<QueuePlan> {
    let Some(policy) = args.on_conflict.as_ref().filter(|given| given.value.enqueues()) else {
        // Skip this check if the value of `on_conflict` is invalid, because the user may have meant
        // "queue".
        if args.on_conflict.is_some() || !args.has("on_conflict") {
            check_no_serde(item, errors);
        }
        return None;
    };
    let receiver = item
        .sig
        .receiver()
        .and_then(|receiver| receiver_type(receiver).map_err(|error| errors.push(error)).ok());
    check_no_self_type(item, errors);
    check_is_safe(item, errors);
    check_is_not_generic(item, errors);
    check_no_cfg(item, errors);
    let arguments: Vec<Argument> = item
        .sig
        .inputs
        .iter()
        .zip(&item.params)
        .filter_map(|(arg, param)| match arg {
            FnArg::Receiver(_) => receiver.clone().map(|ty| Argument::State(Box::new(Type::Path(ty)))),
            FnArg::Typed(typed) => argument(param, &typed.pat.to_token_stream(), &typed.ty, errors),
        })
        .collect();
    check_names(&arguments, errors);
    check_states(&arguments, errors);
    let policy_token = policy.at.clone().into_iter().next();
    let retry_delay = args.retry_delay.as_ref().map(|given| given.value.clone());
    Some(QueuePlan {
        policy_span: policy_token.map_or_else(Span::call_site, |tree| tree.span()),
        retry_delay: retry_delay.unwrap_or(Time::Constant(RETRY_DELAY)),
        receiver,
        retry_if: args.retry_if.as_ref().map(|given| given.value.clone()),
        attempts: args.attempts.as_ref().map_or(ATTEMPTS, |given| given.value),
        coalesce: args.coalesce.as_ref().is_some_and(|given| given.value),
        formerly: former_paths(args, errors),
        arguments,
    })
}

/// Reports any `#[serde(..)]`, which needs `on_conflict = "queue"`.
fn check_no_serde(item: &Item, errors: &mut Errors) {
    for attr in item.params.iter().flat_map(|param| &param.queue_attrs.serde) {
        let message =
            format!("`#[serde]` on a parameter works only with {QUEUE}: set that option, or remove `#[serde]`");
        errors.over(attr, message);
    }
}

/// Checks each `#[state]` of a function that is no job. `all` are its attributes.
pub(crate) fn check_state_without_queue(all: &[&Args], item: &Item, errors: &mut Errors) {
    // An invalid policy may have been meant as "queue".
    if all
        .iter()
        .any(|args| args.policy().enqueues() || (args.has("on_conflict") && args.on_conflict.is_none()))
    {
        return;
    }
    let has_once = all.iter().any(|args| args.has("once"));
    for param in &item.params {
        if has_once {
            check_state_attribute(param, errors);
        } else if let Some(attr) = param.queue_attrs.state.first() {
            let message =
                format!("`#[state]` on a parameter works only with `once` or {QUEUE}: set one, or remove `#[state]`");
            errors.over(attr, message);
        }
    }
}

/// Returns the `Orders` of `self: &Orders`. Any other receiver is an error.
fn receiver_type(receiver: &Receiver) -> syn::Result<TypePath> {
    let hidden = "needs the type of `self`, which a macro cannot see";
    let shared = "shares one value between all jobs, so `self` must be a shared reference";
    let problem = match &receiver.kind {
        ReceiverKind::Reference(_, _, None) => hidden,
        ReceiverKind::Typed(_, ty) => match ungrouped(ty) {
            Type::Reference(reference) if can_be_lent(reference) => match ungrouped(&reference.elem) {
                ty if this_type(ty.to_token_stream()).is_some() => hidden,
                Type::Path(ty) if !is_pointer(ty) => {
                    check_borrows_nothing(&reference.elem, BORROWED_STATE)?;
                    check_is_concrete(ty)?;
                    return Ok(ty.clone());
                }
                _ => "needs a reference to the struct or enum of the `impl`",
            },
            _ => shared,
        },
        _ => shared,
    };
    let message = format!(
        "{QUEUE} {problem}: write `self: &YourType`. For a generic `impl`, {FREE_FUNCTION}. A job runs on the value \
         that its worker gets with `.state(…)`, so whatever tells instances apart must be a parameter"
    );
    Err(syn::Error::new_spanned(receiver, message))
}

/// Reports the `R` of `Inventory<R>`. A macro cannot see the parameters of the `impl`, so it relies
/// on the convention of one letter. For a longer name, rustc reports E0401 with a useless hint.
fn check_is_concrete(ty: &TypePath) -> syn::Result<()> {
    let names = used_variables::find(ty.path.segments.last().map(|last| &last.arguments).to_token_stream());
    let Some(name) = names.iter().find(|name| plain(name).len() == 1 && plain(name) != "_") else {
        return Ok(());
    };
    let message = format!(
        "{QUEUE} does not allow a generic `impl`, because a job cannot store its type: {FREE_FUNCTION}. If `{name}` \
         is no generic parameter, write `self::{name}`"
    );
    Err(syn::Error::new(name.span(), message))
}

fn is_pointer(ty: &TypePath) -> bool {
    let last = ty.path.segments.last().filter(|last| !last.arguments.is_empty());
    last.is_some_and(|last| ["Arc", "Box", "Pin", "Rc"].iter().any(|pointer| last.ident == pointer))
}

fn can_be_lent(reference: &TypeReference) -> bool {
    reference.mutability.is_none() && reference.lifetime.as_ref().is_none_or(|name| name.ident != "static")
}

/// Reports `Self` where a worker needs to know the type: its items cannot name `Self`.
fn check_no_self_type(item: &Item, errors: &mut Errors) {
    let parameters = item.sig.inputs.iter().filter(|arg| matches!(arg, FnArg::Typed(_)));
    let this = this_type(parameters.map(ToTokens::to_token_stream).collect());
    let (this, problem) = match item.sig.receiver() {
        Some(_) => (
            this,
            "cannot see what `Self` is in a parameter: write the name of the type",
        ),
        None => (
            this.or_else(|| this_type(item.sig.output.to_token_stream())),
            "needs a method or a free function: add `self: &YourType`, or move the function out of its `impl`",
        ),
    };
    if let Some(this) = this {
        errors.over(this, format!("{QUEUE} {problem}"));
    }
}

/// Reports a key that names `self`, because the worker's value may give another key.
pub(crate) fn check_key(key: &Key, errors: &mut Errors) {
    let written: &dyn ToTokens = match key {
        Key::Expression(expr) | Key::List(expr) => expr,
        Key::Template(template, _) => template,
    };
    if used_variables::find(key.values()).iter().any(|name| name == "self") {
        let message = format!(
            "with {QUEUE}, the key cannot use `self`, because a job runs on the worker's value: pass what the key \
             needs as a parameter"
        );
        errors.over(written, message);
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
            GenericParam::Lifetime(_) => continue,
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
    let stored = stored_type(pat, ty).map_err(|error| errors.push(error));
    let ParamKind::Named { name, .. } = &param.kind else {
        let problem = match &param.kind {
            ParamKind::Unnamed { .. } => "replace `_` with a name such as `_unused`",
            _ => "replace the pattern with a name, and destructure the value in the body",
        };
        errors.over(pat, format!("a job stores its arguments by name: {problem}"));
        return None;
    };
    Some(Argument::Stored(Box::new(Stored {
        name: name.clone(),
        ty: stored.ok()?.clone(),
        is_lent: matches!(ungrouped(ty), Type::Reference(_)),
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
    if !can_be_lent(reference) {
        let owned = owned(ungrouped(&reference.elem));
        let message =
            format!("{shared}, so the reference cannot be `mut` or `'static`: write `#[state] {pat}: &{owned}`");
        return Err(syn::Error::new_spanned(ty, message));
    }
    let elem = ungrouped(&reference.elem);
    let owned = owned(elem);
    if owned != written(elem) && !matches!(elem, Type::TraitObject(_)) {
        let message = format!(
            "a worker finds a `#[state]` value by its owned type: write `&{owned}`, or wrap the value in your own \
             struct"
        );
        return Err(syn::Error::new_spanned(ty, message));
    }
    check_borrows_nothing(elem, BORROWED_STATE)?;
    Ok(elem.clone())
}

/// Returns the `T` of a parameter of type `T` or `&T`.
fn stored_type<'a>(pat: &TokenStream, ty: &'a Type) -> syn::Result<&'a Type> {
    let mut stored = ty;
    if let Type::Reference(reference) = ungrouped(ty) {
        stored = ungrouped(&reference.elem);
        if let Type::TraitObject(_) = stored {
            let message = format!(
                "cannot store a trait object in a job: add `#[state]` to `{pat}`, and give the worker a `{}`",
                owned(stored)
            );
            return Err(syn::Error::new_spanned(ty, message));
        }
        if !can_be_lent(reference) {
            let message = format!(
                "a worker lends the job a copy of the argument, so the reference cannot be `mut` or `'static`: write \
                 `{pat}: &{}` or `{pat}: {}`",
                written(stored),
                owned(stored)
            );
            return Err(syn::Error::new_spanned(ty, message));
        }
    }
    let if_borrowed = format!("{QUEUE} cannot store borrowed data inside an argument: use an owned type here");
    check_borrows_nothing(stored, &if_borrowed)?;
    Ok(stored)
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
        // The type of a method may have arguments, as in `shop::Orders<Postgres>::ship`.
        let names = match (text.split_once('<'), text.rsplit_once('>')) {
            (Some((before, _)), Some((_, after))) => format!("{before}{after}"),
            _ => text.clone(),
        };
        let segments: Vec<&str> = names.split("::").collect();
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
