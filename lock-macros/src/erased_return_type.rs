//! Converts the return type to a form that can be written inside the function's body.

use crate::item::Item;
use syn::visit_mut::{self, VisitMut};
use syn::{Type, parse_quote_spanned};

/// Returns the declared return type, if any. Each `impl Trait` is replaced by `_`, because
/// `impl Trait` is not allowed inside a body.
pub(crate) fn erased(item: &Item) -> Option<Type> {
    let mut ty = item.body.output.clone()?;
    Erase.visit_type_mut(&mut ty);
    Some(ty)
}

struct Erase;

impl VisitMut for Erase {
    fn visit_type_mut(&mut self, ty: &mut Type) {
        if let Type::ImplTrait(opaque) = ty {
            *ty = parse_quote_spanned!(opaque.impl_token.span=> _);
        }
        visit_mut::visit_type_mut(self, ty);
    }
}
