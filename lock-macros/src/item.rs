//! Parses the annotated function. The body is kept as raw tokens, because it may be invalid while
//! the user is typing. The function must still be emitted in that case, so that its callers do not
//! get errors too.

use crate::async_trait;
use crate::body::{Body, Form};
use crate::error::Errors;
use crate::param_attributes;
use crate::params::{self, Param};
use crate::syntax::{head, plain, without_group};
use proc_macro2::{Delimiter, Group, Span, TokenStream, TokenTree};
use syn::parse::{ParseStream, Parser};
use syn::{Attribute, Ident, ReturnType, Signature, Visibility};

pub(crate) struct Item {
    pub(crate) attrs: Vec<Attribute>,
    pub(crate) vis: Visibility,
    pub(crate) sig: Signature,
    pub(crate) params: Vec<Param>,
    /// The braces around the function's body. The generated body reuses their span.
    pub(crate) braces: Group,
    pub(crate) body: Body,
}

impl Item {
    /// Returns the names that the parameters bind, including `self`.
    pub(crate) fn bindings(&self) -> impl Iterator<Item = &Ident> {
        self.params.iter().flat_map(Param::bindings)
    }

    /// Returns true if a parameter binds `name`, which is written without `r#`.
    pub(crate) fn binds(&self, name: &str) -> bool {
        self.bindings().any(|binding| plain(binding) == name)
    }
}

/// Parses the annotated function. If the attribute does not support it, adds an error and returns
/// `None`.
pub(crate) fn parse(tokens: TokenStream, errors: &mut Errors) -> Option<Item> {
    let tokens = without_group(tokens);
    let (mut attrs, vis, mut sig, rest) = match head.parse2(tokens.clone()) {
        Ok(head) => head,
        Err(error) => {
            errors.push(wrong_item(tokens).unwrap_or(error));
            return None;
        }
    };
    let body = body_group(rest);
    let asynchronous = sig.asyncness.is_some() || async_trait::is_rewritten(&sig);
    check_signature(&sig, asynchronous, body.is_some(), errors);
    let braces = body?;
    if !asynchronous || sig.constness.is_some() || sig.variadic.is_some() {
        return None;
    }
    let (inner, statements) = split_inner_attributes(braces.stream());
    attrs.extend(inner);
    let queue_attrs = param_attributes::take_all(&mut sig);
    params::relax_expectations(&mut sig);
    let mut params = params::parse(&sig, queue_attrs, &attrs);
    let body = if sig.asyncness.is_some() {
        let output = match &sig.output {
            ReturnType::Default => None,
            ReturnType::Type(_, ty) => Some((**ty).clone()),
        };
        Body {
            statements,
            output,
            form: Form::AsyncFn,
        }
    } else {
        match async_trait::unwrap(&sig, statements, &mut params) {
            Some(body) => body,
            None => {
                errors.at(
                    sig.ident.span(),
                    "unsupported `#[async_trait]` expansion: move `#[distributed_lock]` and the body to a separate \
                     `async fn`, and call it from this method",
                );
                return None;
            }
        }
    };
    Some(Item {
        attrs,
        vis,
        sig,
        params,
        braces,
        body,
    })
}

fn check_signature(sig: &Signature, asynchronous: bool, has_body: bool, errors: &mut Errors) {
    if let Some(constness) = &sig.constness {
        errors.at(constness.span, "a `const fn` cannot acquire a lock: remove `const`");
    } else if !asynchronous {
        errors.at(
            sig.fn_token.span,
            format!(
                "`{}` is not async: write `async fn`, and run blocking code with `lock_runtime::spawn_blocking` (see \
                 `guide::blocking`). If it is already async, move `#[distributed_lock]` above any attribute that \
                 rewrites the function, such as `#[async_recursion]` or an async test attribute",
                sig.ident,
            ),
        );
    }
    if let Some(variadic) = &sig.variadic {
        errors.over(
            variadic,
            "a function with C variadic arguments cannot run under a lock: pass a slice instead",
        );
    }
    if !has_body {
        errors.at(
            sig.ident.span(),
            format!(
                "`{}` has no body: move `#[distributed_lock]` to each implementation of this method",
                sig.ident,
            ),
        );
    }
}

/// Returns the `{ .. }` block that follows the signature, if any. Looks inside the invisible group
/// that `macro_rules!` puts around a `$body:block` argument.
fn body_group(rest: TokenStream) -> Option<Group> {
    let mut rest = rest.into_iter();
    match (rest.next()?, rest.next()) {
        (TokenTree::Group(group), None) => match group.delimiter() {
            Delimiter::Brace => Some(group),
            Delimiter::None => body_group(group.stream()),
            _ => None,
        },
        _ => None,
    }
}

/// Splits off the body's inner attributes (`#![..]`), and returns them as equivalent outer
/// attributes for the function. They cannot stay in the body, because Rust does not allow them
/// after the generated statements.
fn split_inner_attributes(body: TokenStream) -> (Vec<Attribute>, TokenStream) {
    let split = |input: ParseStream<'_>| {
        let inner = input.call(Attribute::parse_inner)?;
        Ok((inner, input.parse::<TokenStream>()?))
    };
    match split.parse2(body.clone()) {
        Ok((mut inner, statements)) => {
            for attr in &mut inner {
                attr.style = syn::AttrStyle::Outer;
            }
            (inner, statements)
        }
        Err(_) => (Vec::new(), body),
    }
}

/// Returns the error for an item that is not a function, such as a struct. Returns `None` for a
/// function.
fn wrong_item(tokens: TokenStream) -> Option<syn::Error> {
    let keyword = |input: ParseStream<'_>| {
        input.call(Attribute::parse_outer)?;
        input.parse::<Visibility>()?;
        let rest: TokenStream = input.parse()?;
        Ok(item_keyword(rest))
    };
    let (kind, span) = keyword.parse2(tokens).ok()??;
    let hint = match kind {
        "an impl block" | "a trait" => ": put the attribute on each method that needs the lock",
        _ => ": put the attribute on the `async fn` that needs the lock",
    };
    let message = format!("`#[distributed_lock]` only works on functions, not on {kind}{hint}");
    Some(syn::Error::new(span, message))
}

fn item_keyword(rest: TokenStream) -> Option<(&'static str, Span)> {
    for tree in rest {
        let TokenTree::Ident(ident) = &tree else { return None };
        let kind = match ident.to_string().as_str() {
            "struct" => "a struct",
            "enum" => "an enum",
            "union" => "a union",
            "trait" => "a trait",
            "impl" => "an impl block",
            "mod" => "a module",
            "type" => "a type",
            "const" => "a constant",
            "static" => "a static",
            "use" | "extern" => "an import",
            "macro_rules" => "a macro",
            "unsafe" | "pub" | "auto" | "default" => continue,
            "fn" | "async" => return None,
            _ => "this item",
        };
        return Some((kind, tree.span()));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use quote::quote;

    fn function(item: TokenStream) -> Vec<String> {
        let mut errors = Errors::new();
        let parsed = parse(item, &mut errors);
        let messages = errors.messages();
        assert_eq!(parsed.is_some(), messages.is_empty(), "{messages:?}");
        messages
    }

    #[track_caller]
    fn one(messages: &[String], expected: &str) {
        assert!(
            matches!(messages, [message] if message.contains(expected)),
            "{messages:?}"
        );
    }

    #[test]
    fn error_for_non_function_names_kind_of_item() {
        for (item, name) in [
            (
                quote!(
                    struct A;
                ),
                "a struct",
            ),
            (
                quote!(
                    pub(crate) enum A {}
                ),
                "an enum",
            ),
            (quote!(#[doc = "x"] union A {}), "a union"),
            (
                quote!(
                    pub unsafe trait A {}
                ),
                "a trait",
            ),
            (quote!(impl A {}), "an impl block"),
            (
                quote!(
                    unsafe impl A for B {}
                ),
                "an impl block",
            ),
            (
                quote!(
                    mod a {}
                ),
                "a module",
            ),
            (
                quote!(
                    type A = B;
                ),
                "a type",
            ),
            (
                quote!(
                    const A: u8 = 1;
                ),
                "a constant",
            ),
            (
                quote!(
                    static A: u8 = 1;
                ),
                "a static",
            ),
            (
                quote!(
                    use a::b;
                ),
                "an import",
            ),
            (
                quote!(
                    extern crate a;
                ),
                "an import",
            ),
            (
                quote!(
                    macro_rules! a {
                        () => {};
                    }
                ),
                "a macro",
            ),
        ] {
            one(&function(item), name);
        }
        assert_eq!(
            function(quote!(async fn)).len(),
            1,
            "an incomplete function causes one syn error"
        );
    }

    #[test]
    fn hint_depends_on_item_kind() {
        one(&function(quote!(impl A {})), "on each method that needs the lock");
        one(
            &function(quote!(
                trait A {}
            )),
            "on each method that needs the lock",
        );
        one(
            &function(quote!(
                struct A;
            )),
            "put the attribute on the `async fn`",
        );
    }

    #[test]
    fn incomplete_function_is_not_reported_as_non_function() {
        for item in [quote!(async fn), quote!(pub fn), quote!(unsafe fn ship()->)] {
            let messages = function(item);
            assert!(
                matches!(messages.as_slice(), [message] if !message.contains("works on functions")),
                "{messages:?}"
            );
        }
    }

    /// `macro_rules!` passes `$item:item` and `$body:block` in groups without delimiters.
    #[test]
    fn function_and_body_may_come_from_metavariables() {
        let in_group = |tokens| Group::new(Delimiter::None, tokens);
        let body = in_group(quote!({ Ok(()) }));
        let item = in_group(quote!(async fn ship() -> R #body));
        let twice = in_group(quote!(#item));
        assert!(function(quote!(#twice)).is_empty());
        let wrong_item = in_group(quote!(
            struct A;
        ));
        one(&function(quote!(#wrong_item)), "a struct");
        // Only invisible groups are unwrapped, not braces or parentheses.
        let braces = Group::new(
            Delimiter::Brace,
            quote!(
                async fn ship() -> R {}
            ),
        );
        assert_eq!(function(quote!(#braces)).len(), 1);
        let parentheses = Group::new(Delimiter::Parenthesis, quote!(Ok(())));
        one(&function(quote!(async fn ship() -> R #parentheses)), "has no body");
    }
}
