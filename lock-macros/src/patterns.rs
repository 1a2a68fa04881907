//! Parameters with a pattern in the signature, such as `Path(id): Path<u64>`.

use crate::syntax::plain;
use proc_macro2::Span;
use quote::format_ident;
use syn::{Ident, Pat, parse_quote_spanned};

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
        Pat::Or(pat) => collect_all(&pat.cases, names),
        Pat::Paren(pat) => collect(&pat.pat, names),
        Pat::Reference(pat) => collect(&pat.pat, names),
        Pat::Slice(pat) => collect_all(&pat.elems, names),
        Pat::Struct(pat) => collect_all(pat.fields.iter().map(|field| &*field.pat), names),
        Pat::Tuple(pat) => collect_all(&pat.elems, names),
        Pat::TupleStruct(pat) => collect_all(&pat.elems, names),
        Pat::Type(pat) => collect(&pat.pat, names),
        _ => {}
    }
}

fn collect_all<'a>(pats: impl IntoIterator<Item = &'a Pat>, names: &mut Vec<Ident>) {
    for pat in pats {
        collect(pat, names);
    }
}

/// Returns true if `name` starts with an uppercase letter. In a pattern, such a name is probably a
/// unit struct or a constant, not a new variable.
fn may_be_constant(name: &Ident) -> bool {
    plain(name).starts_with(char::is_uppercase)
}

/// Replaces each `_` by a generated name, so that every part of the value can be moved into the
/// body. Returns the new pattern and the generated names, or `None` if some part cannot be named,
/// such as the fields skipped by `..`.
pub(crate) fn complete(pat: &Pat, prefix: &Ident) -> Option<(Pat, Vec<Ident>)> {
    let mut pat = pat.clone();
    let mut hidden = Vec::new();
    let is_complete = name_wildcards(&mut pat, prefix, &mut hidden);
    is_complete.then_some((pat, hidden))
}

/// Replaces each `_` in `pat`, and adds the new names to `hidden`. Returns false if some part of
/// the value is still not moved into a variable, as with `..` or `ref`.
fn name_wildcards(pat: &mut Pat, prefix: &Ident, hidden: &mut Vec<Ident>) -> bool {
    match pat {
        Pat::Wild(_) => {
            let name = format_ident!("{prefix}_{}", hidden.len(), span = Span::mixed_site());
            *pat = in_parentheses(&name);
            hidden.push(name);
            true
        }
        // A name takes ownership of the whole value, unless it has `ref` or is a constant. The name
        // in `name @ pattern` is never a constant.
        Pat::Ident(pat) => pat.by_ref.is_none() && (pat.subpat.is_some() || !may_be_constant(&pat.ident)),
        // The function does not drop the value behind a `&`, so a `_` inside needs no name.
        Pat::Reference(_) => true,
        Pat::Paren(pat) => name_wildcards(&mut pat.pat, prefix, hidden),
        Pat::Tuple(pat) => pat.elems.iter_mut().all(|pat| name_wildcards(pat, prefix, hidden)),
        Pat::TupleStruct(pat) => pat.elems.iter_mut().all(|pat| name_wildcards(pat, prefix, hidden)),
        Pat::Slice(pat) => pat.elems.iter_mut().all(|pat| name_wildcards(pat, prefix, hidden)),
        Pat::Struct(pat) if pat.rest.is_none() => {
            let mut fields = pat.fields.iter_mut();
            fields.all(|field| name_wildcards(&mut field.pat, prefix, hidden))
        }
        // Return false if an alternative of `a | b` contains `_`. Rust requires all alternatives to
        // bind the same names, and the generated name would appear in only one.
        Pat::Or(pat) => {
            let hidden_before = hidden.len();
            pat.cases.iter_mut().all(|pat| name_wildcards(pat, prefix, hidden)) && hidden.len() == hidden_before
        }
        _ => false,
    }
}

/// Returns the pattern `(name)`. The parentheses keep `#[tracing::instrument]` from recording this
/// generated parameter as a span field.
pub(crate) fn in_parentheses(name: &Ident) -> Pat {
    parse_quote_spanned!(Span::mixed_site()=> (#name))
}
