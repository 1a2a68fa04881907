//! Parses the parameter attributes `#[state]` and `#[serde(..)]`. The compiler would reject them on
//! parameters, so the macro always removes them from the signature, even when it reports an error.

use crate::error::Errors;
use crate::plan::Missing;
use crate::syntax::{head, without_group};
use proc_macro2::TokenStream;
use quote::{ToTokens, quote};
use syn::meta::ParseNestedMeta;
use syn::parse::Parser;
use syn::spanned::Spanned;
use syn::{Attribute, FnArg, LitStr, Signature};

pub(crate) struct QueueAttributes {
    pub(crate) state: Vec<Attribute>,
    pub(crate) serde: Vec<Attribute>,
}

#[derive(Default)]
pub(crate) struct Serde {
    pub(crate) aliases: Vec<LitStr>,
    pub(crate) default: Option<Missing>,
}

/// Removes `#[state]` and `#[serde(..)]` from the attributes of a parameter, and returns them.
fn take(attrs: &mut Vec<Attribute>) -> QueueAttributes {
    QueueAttributes {
        state: attrs.extract_if(.., |attr| attr.path().is_ident("state")).collect(),
        serde: attrs.extract_if(.., |attr| attr.path().is_ident("serde")).collect(),
    }
}

/// Removes `#[state]` and `#[serde(..)]` from a signature, and returns them in parameter order.
pub(crate) fn take_all(sig: &mut Signature) -> Vec<QueueAttributes> {
    sig.inputs
        .iter_mut()
        .map(|arg| match arg {
            FnArg::Receiver(receiver) => take(&mut receiver.attrs),
            FnArg::Typed(typed) => take(&mut typed.attrs),
        })
        .collect()
}

/// Returns the item without `#[state]` and `#[serde(..)]` on its parameters.
pub(crate) fn without(item: TokenStream) -> TokenStream {
    let Ok((attrs, vis, mut sig, rest)) = head.parse2(without_group(item.clone())) else {
        return item;
    };
    let is_empty = |taken: &QueueAttributes| taken.state.is_empty() && taken.serde.is_empty();
    if take_all(&mut sig).iter().all(is_empty) {
        return item;
    }
    quote!(#(#attrs)* #vis #sig #rest)
}

const SUPPORTED: &str = "write `#[serde(default)]`, `#[serde(default = \"path\")]` or `#[serde(alias = \"former \
    name\")]`; put other serde attributes on the type's definition";

/// Reads `#[serde(default)]`, `#[serde(default = "path")]` and `#[serde(alias = "name")]`.
pub(crate) fn serde(attrs: &[Attribute], errors: &mut Errors) -> Serde {
    let mut serde = Serde::default();
    for attr in attrs {
        if attr.meta.require_list().is_err() {
            let message = format!("`#[serde]` on a parameter needs an option in parentheses: {SUPPORTED}");
            errors.over(attr, message);
        } else if let Err(error) = attr.parse_nested_meta(|meta| parse_serde_option(&meta, &mut serde)) {
            errors.push(error);
        }
    }
    serde
}

fn parse_serde_option(meta: &ParseNestedMeta<'_>, serde: &mut Serde) -> syn::Result<()> {
    if meta.path.is_ident("default") {
        let default = if meta.input.peek(syn::Token![=]) {
            let text: LitStr = meta.value()?.parse()?;
            let path = text.value();
            let message = format!(
                "`{path}` is not the path of a function: name a function that returns the default value, as in \
                 `#[serde(default = \"default_limit\")]`"
            );
            Missing::Path(text.parse().map_err(|_| syn::Error::new(text.span(), message))?)
        } else {
            Missing::Default(meta.path.span())
        };
        if serde.default.replace(default).is_some() {
            return Err(meta.error("this parameter has more than one default: keep only one `#[serde(default)]`"));
        }
        return Ok(());
    }
    if meta.path.is_ident("alias") {
        if !meta.input.peek(syn::Token![=]) {
            return Err(meta.error("`alias` needs a value: write `#[serde(alias = \"former name\")]`"));
        }
        serde.aliases.push(meta.value()?.parse()?);
        return Ok(());
    }
    let name = meta.path.to_token_stream().to_string().replace(' ', "");
    Err(meta.error(format!(
        "`#[serde({name})]` is not supported on a parameter: remove it, or wrap the value in a struct and use the \
         attribute there. Parameters support only `default` and `alias`"
    )))
}
