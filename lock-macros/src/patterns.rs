//! Parameters with a pattern in the signature, such as `Path(id): Path<u64>`.

use crate::params;
use proc_macro2::Span;
use quote::format_ident;
use syn::{Ident, Pat, PatIdent, PatParen, token};

pub(crate) fn bindings(pat: &Pat) -> Vec<Ident> {
    let mut names = Vec::new();
    collect(pat, &mut names);
    names
}

fn collect(pat: &Pat, names: &mut Vec<Ident>) {
    match pat {
        Pat::Ident(pat) => {
            if !names.contains(&pat.ident) && !may_be_constant(&pat.ident) {
                names.push(pat.ident.clone());
            }
            if let Some((_, pat)) = &pat.subpat {
                collect(pat, names);
            }
        }
        Pat::Or(pat) => pat.cases.iter().for_each(|pat| collect(pat, names)),
        Pat::Paren(pat) => collect(&pat.pat, names),
        Pat::Reference(pat) => collect(&pat.pat, names),
        Pat::Slice(pat) => pat.elems.iter().for_each(|pat| collect(pat, names)),
        Pat::Struct(pat) => pat.fields.iter().for_each(|field| collect(&field.pat, names)),
        Pat::Tuple(pat) => pat.elems.iter().for_each(|pat| collect(pat, names)),
        Pat::TupleStruct(pat) => pat.elems.iter().for_each(|pat| collect(pat, names)),
        Pat::Type(pat) => collect(&pat.pat, names),
        _ => {}
    }
}

/// Returns true for a name like `Unit`. In a pattern, it may be a unit struct or a constant, which
/// binds nothing.
fn may_be_constant(name: &Ident) -> bool {
    params::plain(name).starts_with(char::is_uppercase)
}

/// Replaces each `_` by a hidden name, so that the pattern moves the whole value. Returns the new
/// pattern and the hidden names, or `None` if a part of the value would still have no name, as with
/// `..`.
pub(crate) fn complete(pat: &Pat, prefix: &Ident) -> Option<(Pat, Vec<Ident>)> {
    let mut pat = pat.clone();
    let mut hidden = Vec::new();
    name_wildcards(&mut pat, prefix, &mut hidden).then_some((pat, hidden))
}

/// Replaces each `_` in `pat`, and adds the new names to `hidden`. Returns false if a part of the
/// value has no name.
fn name_wildcards(pat: &mut Pat, prefix: &Ident, hidden: &mut Vec<Ident>) -> bool {
    match pat {
        Pat::Wild(_) => {
            let name = format_ident!("{prefix}_{}", hidden.len(), span = Span::mixed_site());
            *pat = in_parentheses(&name);
            hidden.push(name);
            true
        }
        // In `name @ pattern`, the name binds the whole value.
        Pat::Ident(pat) => pat.by_ref.is_none() && (pat.subpat.is_some() || !may_be_constant(&pat.ident)),
        // A `&` pattern needs no hidden names: the function does not drop the referenced value.
        Pat::Reference(_) => true,
        Pat::Paren(pat) => name_wildcards(&mut pat.pat, prefix, hidden),
        Pat::Tuple(pat) => pat.elems.iter_mut().all(|pat| name_wildcards(pat, prefix, hidden)),
        Pat::TupleStruct(pat) => pat.elems.iter_mut().all(|pat| name_wildcards(pat, prefix, hidden)),
        Pat::Slice(pat) => pat.elems.iter_mut().all(|pat| name_wildcards(pat, prefix, hidden)),
        Pat::Struct(pat) => {
            pat.rest.is_none()
                && pat
                    .fields
                    .iter_mut()
                    .all(|field| name_wildcards(&mut field.pat, prefix, hidden))
        }
        // Fail if an alternative contains `_`: its hidden name would be missing from the other
        // alternatives, which Rust rejects.
        Pat::Or(pat) => {
            let hidden_before = hidden.len();
            pat.cases.iter_mut().all(|pat| name_wildcards(pat, prefix, hidden)) && hidden.len() == hidden_before
        }
        _ => false,
    }
}

/// Returns the pattern `(name)`. The parentheses keep `#[tracing::instrument]` from recording the
/// hidden name.
pub(crate) fn in_parentheses(name: &Ident) -> Pat {
    let name = PatIdent {
        attrs: Vec::new(),
        by_ref: None,
        mutability: None,
        ident: name.clone(),
        subpat: None,
    };
    Pat::Paren(PatParen {
        attrs: Vec::new(),
        paren_token: token::Paren(Span::mixed_site()),
        pat: Box::new(Pat::Ident(name)),
    })
}
