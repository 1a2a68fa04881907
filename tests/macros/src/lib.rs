//! The attribute that runs one test on Redis and on PostgreSQL. `lock-tests` re-exports it.

use proc_macro::TokenStream;
use quote::quote;
use syn::parse::Nothing;
use syn::{ItemFn, parse_macro_input};

/// Turns a test with a parameter of the type `Backend` into the two tests `NAME::on_redis` and
/// `NAME::on_postgres`. Write it above `#[test]` or `#[tokio::test]`.
#[proc_macro_attribute]
pub fn on_each_server(arguments: TokenStream, item: TokenStream) -> TokenStream {
    parse_macro_input!(arguments as Nothing);
    let mut test = parse_macro_input!(item as ItemFn);
    let attributes = std::mem::take(&mut test.attrs);
    let (name, asyncness) = (&test.sig.ident, test.sig.asyncness);
    let awaited = asyncness.map(|_| quote!(.await));
    quote! {
        #test

        mod #name {
            #(#attributes)*
            #asyncness fn on_redis() {
                super::#name(::lock_tests::Backend::Redis) #awaited
            }

            #(#attributes)*
            #asyncness fn on_postgres() {
                super::#name(::lock_tests::Backend::Postgres) #awaited
            }
        }
    }
    .into()
}
