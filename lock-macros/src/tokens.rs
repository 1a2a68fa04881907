//! Token and span helpers shared by all parts of the expansion.

use crate::plan::Plan;
use crate::syntax::plain;
use proc_macro2::{Delimiter, Group, Literal, Span, TokenStream};
use quote::{ToTokens, quote_spanned};
use std::time::Duration;

/// The path `::lock_runtime::__private`, or `my::path::__private` with `crate = my::path`.
pub(crate) struct Private<'a> {
    krate: Option<&'a syn::Path>,
    /// Where the compiler reports errors about this path.
    pub(crate) span: Span,
}

impl<'a> Private<'a> {
    pub(crate) fn of(plan: &'a Plan) -> Private<'a> {
        Private {
            krate: plan.krate.as_ref(),
            span: mixed_site(),
        }
    }

    pub(crate) fn at(&self, span: Span) -> Private<'a> {
        Private { span, ..*self }
    }
}

impl ToTokens for Private<'_> {
    fn to_tokens(&self, tokens: &mut TokenStream) {
        match self.krate {
            Some(path) => tokens.extend(path.to_token_stream().into_iter().map(|mut tree| {
                tree.set_span(tree.span().located_at(self.span));
                tree
            })),
            None => tokens.extend(quote_spanned!(self.span=> ::lock_runtime)),
        }
        tokens.extend(quote_spanned!(self.span=> ::__private));
    }
}

/// The parts of the function's new body that differ for `"queue"`.
pub(crate) struct Steps {
    /// Declares `__call`.
    pub(crate) begin: TokenStream,
    /// Runs the body, and assigns `__output`.
    pub(crate) run: TokenStream,
    /// The expression that the function returns.
    pub(crate) output: TokenStream,
}

pub(crate) fn mixed_site() -> Span {
    Span::mixed_site()
}

/// Returns an identifier with `mixed_site` hygiene. A local variable with this name cannot conflict
/// with the user's variables.
pub(crate) fn mixed(name: &str) -> TokenStream {
    proc_macro2::Ident::new(name, Span::mixed_site()).into_token_stream()
}

/// Returns a span that points errors at `tokens`, but has `mixed_site` hygiene.
pub(crate) fn located(tokens: &impl ToTokens) -> Span {
    syn::spanned::Spanned::span(tokens).resolved_at(Span::mixed_site())
}

pub(crate) fn group(delimiter: Delimiter, span: Span, content: TokenStream) -> Group {
    let mut group = Group::new(delimiter, content);
    group.set_span(span);
    group
}

pub(crate) fn replace_content(original: &Group, content: TokenStream) -> Group {
    group(original.delimiter(), original.span(), content)
}

/// Generates a constant expression such as `Duration::new(10, 0)`.
pub(crate) fn constant(duration: Duration) -> TokenStream {
    let secs = Literal::u64_unsuffixed(duration.as_secs());
    let nanos = Literal::u32_unsuffixed(duration.subsec_nanos());
    quote_spanned!(mixed_site()=> ::core::time::Duration::new(#secs, #nanos))
}

/// Generates the function's full path, such as `concat!(module_path!(), "::", "ship")`.
pub(crate) fn function_path(name: &syn::Ident) -> TokenStream {
    let name = plain(name);
    quote_spanned!(mixed_site()=> ::core::concat!(::core::module_path!(), "::", #name))
}
