//! The doctests that need sqlx, which the library's own tests do not build.

#[cfg(doctest)]
#[doc = include_str!("../../lock-runtime/src/guide/protecting_data.md")]
mod protecting_data {}
