//! Finds references in types, and suggests owned types to replace them.

use proc_macro2::TokenStream;
use quote::ToTokens;
use syn::visit_mut::{self, VisitMut};
use syn::{Attribute, Lifetime, Type, TypeFnPtr, TypeImplTrait, TypeReference};

/// A part of a parameter's type that cannot be stored in a job.
pub(crate) enum Found {
    /// A reference or a lifetime.
    Borrow(TokenStream),
    /// `impl Trait`
    Opaque(TokenStream),
}

pub(crate) fn find(ty: &Type) -> Option<Found> {
    let mut borrowed = Borrowed::default();
    borrowed.visit_type_mut(&mut ty.clone());
    borrowed.found
}

#[derive(Default)]
struct Borrowed {
    found: Option<Found>,
}

impl VisitMut for Borrowed {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident != "static" {
            self.found.get_or_insert(Found::Borrow(lifetime.to_token_stream()));
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        if reference.lifetime.is_none() {
            self.found.get_or_insert(Found::Borrow(reference.to_token_stream()));
        }
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_type_impl_trait_mut(&mut self, opaque: &mut TypeImplTrait) {
        self.found.get_or_insert(Found::Opaque(opaque.to_token_stream()));
    }

    // Skip function pointers: `fn(&str) -> &u8` contains references but borrows nothing.
    fn visit_type_fn_ptr_mut(&mut self, _: &mut TypeFnPtr) {}

    fn visit_attribute_mut(&mut self, _: &mut Attribute) {}
}

/// Returns the type without parentheses, including the invisible ones that `macro_rules!` puts
/// around a `$name:ty` argument.
pub(crate) fn ungrouped(ty: &Type) -> &Type {
    match ty {
        Type::Group(group) => ungrouped(&group.elem),
        Type::Paren(paren) => ungrouped(&paren.elem),
        other => other,
    }
}

/// Returns the owned type that can replace `&ty`, such as `String` for `&str`.
pub(crate) fn owned(ty: &Type) -> String {
    match ty {
        Type::Path(path) if path.path.is_ident("str") => "String".to_owned(),
        Type::Slice(slice) => format!("Vec<{}>", written(&slice.elem)),
        Type::TraitObject(_) => format!("std::sync::Arc<{}>", written(ty)),
        other => written(other),
    }
}

/// Formats the tokens with conventional spacing, for error messages.
pub(crate) fn written(ty: &impl ToTokens) -> String {
    let mut text = ty.to_token_stream().to_string();
    for (spaced, close) in [
        (" :: ", "::"),
        (" < ", "<"),
        (" >", ">"),
        (" ,", ","),
        ("& ", "&"),
        ("< ", "<"),
    ] {
        text = text.replace(spaced, close);
    }
    text
}
