//! Finds the parameters that `compensate` uses. They are cloned before the body starts.

use crate::error::Errors;
use crate::item::Item;
use crate::params::Passing;
use crate::plan::Compensation;
use crate::syntax::plain;
use crate::tokens::replace_content;
use crate::used_variables;
use proc_macro2::{Ident, Span, TokenStream, TokenTree};
use quote::{ToTokens, format_ident};
use syn::Expr;
use syn::spanned::Spanned;

/// The variable through which a `compensate` expression learns why the lease was lost.
const REASON: &str = "reason";

/// Finds the parameters that the `compensate` expression (`call`) uses. Reports an error for each
/// `&mut` parameter among them, because it cannot be cloned.
pub(crate) fn check(call: &Expr, item: &Item, errors: &mut Errors) -> Compensation {
    let span = call.span();
    let mut tokens = call.to_token_stream();
    let variables = used_variables::find(tokens.clone());
    let reason = variables.iter().find(|name| *name == REASON).cloned();
    let mut kept: Vec<(Ident, Ident)> = Vec::new();
    for param in &item.params {
        for binding in param.bindings() {
            let Some(name) = variables.iter().find(|name| plain(name) == plain(binding)) else {
                continue;
            };
            if name == REASON || kept.iter().any(|(kept, _)| plain(kept) == plain(name)) {
                continue;
            }
            match param.passing() {
                // `&self` needs no clone: the body only takes a copy of the reference.
                Passing::Shared if param.is_receiver() => {}
                Passing::Exclusive => errors.at(
                    name.span(),
                    format!(
                        "`compensate` clones its inputs before the body starts, but `{name}` is a `&mut` and cannot \
                         be cloned: pass the values that `compensate` needs as separate parameters"
                    ),
                ),
                Passing::Shared | Passing::Owned if param.is_receiver() => {
                    let this = format_ident!("__self", span = Span::mixed_site());
                    tokens = rename_self(tokens, &this);
                    kept.push((name.clone(), this));
                }
                Passing::Shared | Passing::Owned => {
                    // Use the parameter's spelling, because a format string names `r#type` as
                    // `{type}`.
                    let mut variable = binding.clone();
                    variable.set_span(name.span());
                    kept.push((variable.clone(), variable));
                }
            }
        }
    }
    Compensation {
        call: tokens,
        span,
        kept,
        reason,
    }
}

/// Replaces each `self` in `tokens` with `this`, the variable that holds the clone of `self`. The
/// clone needs another name, because `let self = ..` is not valid Rust.
fn rename_self(tokens: TokenStream, this: &Ident) -> TokenStream {
    tokens
        .into_iter()
        .map(|tree| match tree {
            TokenTree::Ident(ident) if ident == "self" => {
                let mut this = this.clone();
                this.set_span(ident.span().resolved_at(this.span()));
                TokenTree::Ident(this)
            }
            TokenTree::Group(group) => replace_content(&group, rename_self(group.stream(), this)).into(),
            other => other,
        })
        .collect()
}
