//! Macros for tests.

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

/// Expands to the arguments with which Cargo has passed this crate's dependencies to rustc, as an
/// array. With them, a test can compile another crate without building those again.
#[proc_macro]
pub fn dependency_flags(input: TokenStream) -> TokenStream {
    parse_macro_input!(input as Nothing);
    let arguments: Vec<String> = std::env::args().collect();
    let pairs = arguments
        .windows(2)
        .filter(|pair| pair[0] == "--extern" || pair[0] == "-L");
    let flags = pairs.flatten();
    quote!([#(#flags),*]).into()
}
