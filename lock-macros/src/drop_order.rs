//! Rewrites the function so that all its parameters are dropped before the lock is released.

use crate::item::Item;
use crate::params::{Param, ParamKind};
use crate::patterns;
use crate::syntax::{is_inert, is_lint_level};
use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::punctuated::Punctuated;
use syn::{Attribute, FnArg, Ident, Pat, PatType, Signature, parse_quote};

/// Returns the signature with a generated ("hidden") name for each unnamed value, so that the value
/// can be moved into the body. Otherwise it would be dropped when the function returns, after the
/// lock is released.
///
/// ```text
/// _: T                becomes  #[cfg(doc)] _: T, #[cfg(not(doc))] (__arg0): T
/// (a, _): U           becomes  (a, (__arg1_0)): U
/// Point { x, .. }: V  becomes  (__arg2): V
/// ```
///
/// The `#[cfg(doc)]` copy makes rustdoc show `_` instead of the hidden name. Other patterns get no
/// copy, because rustdoc shows them as `__argN` in any async function.
pub(crate) fn rename_parameters(item: &Item) -> Signature {
    let mut sig = item.sig.clone();
    let documented = item.attrs.iter().all(is_inert);
    let mut inputs = Punctuated::new();
    for (arg, param) in sig.inputs.into_pairs().zip(&item.params) {
        let (arg, comma) = arg.into_tuple();
        let comma = comma.unwrap_or_default();
        let mut push = |arg| {
            inputs.push_value(arg);
            inputs.push_punct(comma);
        };
        match (arg, &param.kind) {
            (FnArg::Typed(typed), ParamKind::Unnamed { hidden } | ParamKind::Pattern { hidden, .. })
                if !is_named(&typed, hidden) =>
            {
                let mut renamed = rename(&typed, hidden);
                if documented && matches!(param.kind, ParamKind::Unnamed { .. }) {
                    let mut written = typed;
                    written.attrs.push(parse_quote!(#[cfg(doc)]));
                    renamed.attrs.push(parse_quote!(#[cfg(not(doc))]));
                    push(FnArg::Typed(written));
                }
                push(FnArg::Typed(renamed));
            }
            (FnArg::Typed(mut typed), ParamKind::Complete { pat, .. }) => {
                typed.pat.clone_from(pat);
                push(FnArg::Typed(typed));
            }
            (arg, _) => push(arg),
        }
    }
    sig.inputs = inputs;
    sig
}

/// Returns true if the parameter is already called `name`, because `#[async_trait]` renamed it.
fn is_named(typed: &PatType, name: &Ident) -> bool {
    matches!(&*typed.pat, Pat::Ident(pat) if pat.ident == *name)
}

fn rename(typed: &PatType, hidden: &Ident) -> PatType {
    let mut renamed = typed.clone();
    // Lint attributes such as `#[allow]` belong to the original pattern, so
    // `destructure_parameters` puts them on its `let` instead.
    renamed.attrs.retain(|attr| !is_lint_level(attr));
    *renamed.pat = patterns::in_parentheses(hidden);
    renamed
}

/// Generates two statements for each parameter whose pattern was moved out of the signature, such
/// as `let __arg1_rest = __arg1; let (a, _) = __arg1_rest;`.
///
/// The first statement moves the whole value into the block that ends before the lock is released.
/// Without it, the parts that the pattern does not bind would live until the function returns.
pub(crate) fn destructure_parameters(item: &Item) -> TokenStream {
    let statements = item.params.iter().map(|param| {
        let ParamKind::Pattern { hidden, pat, .. } = &param.kind else {
            return TokenStream::new();
        };
        let rest = Ident::new(&format!("{hidden}_rest"), Span::mixed_site());
        let cfgs: Vec<&Attribute> = param.cfgs().collect();
        let levels = param.attrs.iter().filter(|attr| is_lint_level(attr));
        quote_spanned! {Span::mixed_site()=>
            #(#cfgs)*
            let #rest = #hidden;
            #(#cfgs)*
            #(#levels)*
            #[allow(clippy::let_unit_value, clippy::toplevel_ref_arg)]
            let #pat = #rest;
        }
    });
    statements.collect()
}

/// Generates `let _ = &parameter;` for each parameter that may have a destructor, so that the async
/// block captures it even if the body does not use it. The others are left alone, because lints
/// take that statement for a use.
///
/// The last parameter comes first: captures are dropped in capture order, and Rust normally drops
/// a function's parameters from last to first. `#[instrument]` of tracing 0.1.45 lacks this, and so
/// can drop a guard before the transaction that follows it.
pub(crate) fn capture_parameters(item: &Item) -> TokenStream {
    let params = item.params.iter().filter(|param| param.may_need_drop);
    params.rev().map(capture).collect()
}

fn capture(param: &Param) -> TokenStream {
    let cfgs: Vec<&Attribute> = param.cfgs().collect();
    let names: Vec<&Ident> = match &param.kind {
        ParamKind::Unnamed { hidden } => vec![hidden],
        ParamKind::Complete { bindings, hidden, .. } => bindings.iter().rev().chain(hidden).collect(),
        _ => param.bindings().iter().rev().collect(),
    };
    names
        .into_iter()
        .map(|name| {
            // Add `#[allow]` only where it is needed, because attributes cost compile time.
            let allowed = name
                .to_string()
                .starts_with('_')
                .then(|| quote!(#[allow(clippy::used_underscore_binding)]));
            quote_spanned! {Span::mixed_site()=>
                #(#cfgs)*
                #allowed
                let _ = &#name;
            }
        })
        .collect()
}
