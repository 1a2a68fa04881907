//! The macro `key!`: a key template outside the attribute.

use crate::error::Errors;
use crate::placeholder_expr::{self, identifier};
use crate::template::Part;
use crate::tokens::{located, mixed_site};
use proc_macro2::{Ident, TokenStream};
use quote::{quote, quote_spanned};
use syn::LitStr;
use syn::parse::{ParseStream, Parser};

/// Turns `"file:<path>" $crate` into:
///
/// ```text
/// { let mut __key = Template::new(); __key.text("file:"); __key.part("", &path); __key.key() }
/// ```
pub(crate) fn expand(input: TokenStream) -> TokenStream {
    let parse = |input: ParseStream<'_>| Ok((input.parse::<LitStr>()?, input.parse::<TokenStream>()?));
    let (literal, krate) = match parse.parse2(input) {
        Ok(parsed) => parsed,
        Err(error) => {
            let message = "`key!` needs a template, as in `key!(\"file:<path>\")`";
            return syn::Error::new(error.span(), message).to_compile_error();
        }
    };
    let mut errors = Errors::new();
    let parts = placeholder_expr::parse_literal(&literal, &mut errors).unwrap_or_default();
    // A macro cannot see the variables, so beside a placeholder, braces count as a hash tag.
    if let [Part::Literal(text)] = &parts[..] {
        for (written, placeholder) in placeholder_expr::braces(text) {
            let name = placeholder.text;
            let message =
                format!("`{written}` is not a placeholder: write `<{name}>`, or use `Key::from` for literal text");
            errors.over(&literal, message);
        }
    }
    let statements = parts.iter().map(|part| match part {
        Part::Literal(text) => quote_spanned!(mixed_site()=> __key.text(#text);),
        Part::Placeholder(placeholder) => {
            let root = match &*placeholder.root {
                "self" => Ident::new("self", literal.span()),
                name => identifier(name, literal.span()),
            };
            let value = placeholder_expr::access(&root, placeholder, literal.span());
            quote_spanned!(located(&literal)=> __key.part("", &#value);)
        }
    });
    match errors.finish() {
        Ok(()) => quote_spanned! {mixed_site()=>
            { let mut __key = #krate::__private::Template::new(); #(#statements)* __key.key() }
        },
        Err(errors) => quote!({ #errors #krate::Key::from("") }),
    }
}
