//! Parses functions that `#[async_trait]` has rewritten. `#[async_trait]` is placed on the impl or
//! the trait, so it expands before `#[distributed_lock]` on a method. By then the method is a plain
//! `fn` that returns a boxed future, and the lock must be acquired inside that future.

use crate::body::{Body, BoxedBlock, Form};
use crate::params::{Param, ParamKind};
use crate::patterns::bindings;
use crate::syntax::plain;
use proc_macro2::{Delimiter, Group, Ident, TokenStream, TokenTree};
use quote::quote;
use syn::parse::Parser;
use syn::{GenericArgument, Pat, Path, PathArguments, ReturnType, Signature, Type, TypeParamBound};

/// Returns true if `#[async_trait]` has rewritten the function.
pub(crate) fn is_rewritten(sig: &Signature) -> bool {
    sig.generics
        .lifetimes()
        .any(|param| param.lifetime.ident == "async_trait")
}

/// Extracts the user's statements from a method body of the form `Box::pin(async move { .. })`.
/// Returns `None` if the body or the return type is not what `#[async_trait]` generates.
///
/// `#[async_trait]` has replaced each parameter pattern by a name, and moved the pattern into the
/// block. This function restores the patterns in `params`, so that the lock key can use their
/// variables.
pub(crate) fn unwrap(sig: &Signature, statements: TokenStream, params: &mut [Param]) -> Option<Body> {
    let output = boxed_output(sig)?;
    let (box_pin, argument) = split_last_group(statements, Delimiter::Parenthesis)?;
    let (async_move, block) = split_last_group(argument.stream(), Delimiter::Brace)?;
    if !async_move.clone().into_iter().any(|tree| is_keyword(&tree, "async")) {
        return None;
    }
    let statements = take_patterns(block.stream(), params);
    let form = Form::AsyncTrait(BoxedBlock {
        box_pin,
        argument,
        async_move,
        block,
    });
    Some(Body {
        statements,
        output: Some(output),
        form,
    })
}

/// Removes the statements with which `#[async_trait]` destructures parameters, and records their
/// patterns in `params`. Returns the remaining statements.
///
/// For a parameter `(a, b): T`, the removed statement is
/// `let (a, b) = { let __arg1 = __arg1; __arg1 };`.
fn take_patterns(statements: TokenStream, params: &mut [Param]) -> TokenStream {
    let trees: Vec<TokenTree> = statements.into_iter().collect();
    let rest = trees
        .split_inclusive(is_semicolon)
        .filter(|statement| take_pattern(statement, params).is_none());
    rest.flatten().cloned().collect()
}

/// `#[async_trait]` moves each parameter into the block with `let id = id;`. This allows the new
/// variable to be unused if it is among the `variables` of the options.
pub(crate) fn allow_unused(statements: &TokenStream, variables: &[Ident]) -> TokenStream {
    let trees: Vec<TokenTree> = statements.clone().into_iter().collect();
    let allow_in = |statement: &[TokenTree]| {
        let start = statement.iter().position(|tree| is_keyword(tree, "let"));
        let (attributes, rest) = statement.split_at(start.unwrap_or_default());
        let is_move = matches!(
            rest,
            [_, TokenTree::Ident(name), _, TokenTree::Ident(value), _]
            | [_, _, TokenTree::Ident(name), _, TokenTree::Ident(value), _]
                if start.is_some() && name == value && variables.iter().any(|it| plain(it) == plain(name))
        );
        let allow = is_move.then(|| quote!(#[allow(unused_variables)]));
        quote!(#(#attributes)* #allow #(#rest)*)
    };
    trees.split_inclusive(is_semicolon).map(allow_in).collect()
}

fn is_semicolon(tree: &TokenTree) -> bool {
    matches!(tree, TokenTree::Punct(punct) if punct.as_char() == ';')
}

/// Restores the pattern of one parameter. Returns `None` if the statement does not destructure a
/// parameter.
fn take_pattern(statement: &[TokenTree], params: &mut [Param]) -> Option<()> {
    let start = statement.iter().position(|tree| is_keyword(tree, "let"))?;
    let [
        pat @ ..,
        TokenTree::Punct(equals),
        TokenTree::Group(value),
        TokenTree::Punct(end),
    ] = &statement[start + 1..]
    else {
        return None;
    };
    let value: Vec<TokenTree> = value.stream().into_iter().collect();
    let [
        TokenTree::Ident(_),
        TokenTree::Ident(hidden),
        ..,
        TokenTree::Ident(tail),
    ] = value.as_slice()
    else {
        return None;
    };
    if equals.as_char() != '=' || end.as_char() != ';' || hidden != tail {
        return None;
    }
    let pat = Pat::parse_single.parse2(pat.iter().cloned().collect()).ok()?;
    let param = params
        .iter_mut()
        .find(|param| param.bindings() == std::slice::from_ref(hidden))?;
    param.kind = ParamKind::Pattern {
        hidden: hidden.clone(),
        bindings: bindings(&pat),
        pat: Box::new(pat),
    };
    Some(())
}

fn is_keyword(tree: &TokenTree, keyword: &str) -> bool {
    matches!(tree, TokenTree::Ident(ident) if ident == keyword)
}

fn split_last_group(tokens: TokenStream, delimiter: Delimiter) -> Option<(TokenStream, Group)> {
    let mut trees: Vec<TokenTree> = tokens.into_iter().collect();
    match trees.pop()? {
        TokenTree::Group(group) if group.delimiter() == delimiter => Some((trees.into_iter().collect(), group)),
        _ => None,
    }
}

/// Returns the return type that the user wrote: the `Ret` in `Pin<Box<dyn Future<Output = Ret>>>`.
fn boxed_output(sig: &Signature) -> Option<Type> {
    let ReturnType::Type(_, pinned) = &sig.output else {
        return None;
    };
    let boxed = type_argument(pinned)?;
    let Type::TraitObject(object) = type_argument(boxed)? else {
        return None;
    };
    object.bounds.iter().find_map(|bound| {
        let TypeParamBound::Trait(bound) = bound else {
            return None;
        };
        generic_arguments(&bound.path)?.find_map(|argument| match argument {
            GenericArgument::AssocType(assoc) if assoc.ident == "Output" => Some(assoc.ty.clone()),
            _ => None,
        })
    })
}

/// Returns the first type argument of `ty`: the `T` in `path::Name<T>`.
fn type_argument(ty: &Type) -> Option<&Type> {
    let Type::Path(path) = ty else { return None };
    generic_arguments(&path.path)?.find_map(|argument| match argument {
        GenericArgument::Type(ty) => Some(ty),
        _ => None,
    })
}

fn generic_arguments(path: &Path) -> Option<impl Iterator<Item = &GenericArgument>> {
    match &path.segments.last()?.arguments {
        PathArguments::AngleBracketed(arguments) => Some(arguments.args.iter()),
        _ => None,
    }
}
