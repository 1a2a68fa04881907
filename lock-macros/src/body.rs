//! The body of the annotated function, as the user wrote it or as `#[async_trait]` has wrapped it.

use crate::tokens::replace_content;
use proc_macro2::{Group, TokenStream};
use quote::quote;
use syn::Type;

/// The user's statements, and the function's return type.
pub(crate) struct Body {
    pub(crate) statements: TokenStream,
    /// `None` if the function has no return type, which means `()`.
    pub(crate) output: Option<Type>,
    pub(crate) form: Form,
}

pub(crate) enum Form {
    AsyncFn,
    /// A method that `#[async_trait]` has rewritten to `fn f(..) -> Pin<Box<dyn Future<..>>> {
    /// Box::pin(async move { .. }) }`
    AsyncTrait(BoxedBlock),
}

/// The method body that `#[async_trait]` generates: `Box::pin(async move { statements })`.
pub(crate) struct BoxedBlock {
    /// `Box::pin`
    pub(crate) box_pin: TokenStream,
    /// The parentheses after `Box::pin`, with their content.
    pub(crate) argument: Group,
    /// `async move`
    pub(crate) async_move: TokenStream,
    /// `{ statements }`
    pub(crate) block: Group,
}

impl BoxedBlock {
    /// Rebuilds the method body with new statements: `Box::pin(async move { wrapped })`.
    pub(crate) fn with_statements(&self, wrapped: TokenStream) -> TokenStream {
        let Self {
            box_pin, async_move, ..
        } = self;
        let block = replace_content(&self.block, wrapped);
        let argument = replace_content(&self.argument, quote!(#async_move #block));
        quote!(#box_pin #argument)
    }
}
