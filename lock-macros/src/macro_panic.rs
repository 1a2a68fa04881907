//! Converts a panic of this crate to a compile error that asks for a bug report.

use proc_macro2::TokenStream;
use quote::quote;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs `expand`. If it panics, returns an error together with the item as it was written.
pub(crate) fn guarded(item: TokenStream, expand: impl FnOnce(TokenStream) -> TokenStream) -> TokenStream {
    match catch_unwind(AssertUnwindSafe(|| expand(item.clone()))) {
        Ok(tokens) => tokens,
        Err(panic) => {
            let text = panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or_else(|| panic.downcast_ref::<&str>().copied());
            bug(text.unwrap_or("no message"), &item)
        }
    }
}

pub(crate) fn bug(what: &str, item: &TokenStream) -> TokenStream {
    let message = format!("`#[distributed_lock]` has a bug: {what}. Please report it, together with this function",);
    quote! {
        ::core::compile_error! { #message }
        #item
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_becomes_compile_error_and_keeps_function() {
        let item = quote!(
            async fn ship() {}
        );
        let tokens = guarded(item, |_| panic!("out of {}", "luck")).to_string();
        assert!(tokens.contains("compile_error"), "{tokens}");
        assert!(tokens.contains("out of luck"), "{tokens}");
        assert!(tokens.contains("report it"), "{tokens}");
        assert!(tokens.contains("async fn ship ()"), "{tokens}");
    }

    #[test]
    fn tokens_are_unchanged_without_panic() {
        let tokens = guarded(
            quote!(
                fn f() {}
            ),
            |item| item,
        );
        assert_eq!(
            tokens.to_string(),
            quote!(
                fn f() {}
            )
            .to_string()
        );
    }
}
