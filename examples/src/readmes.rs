//! The READMEs as doctests. Each code block is compiled, and also run unless it needs a server. The
//! README of `lock-runtime` is tested as part of that crate's documentation.

#[doc = include_str!("../../README.md")]
mod workspace {}

#[doc = include_str!("../../lock-macros/README.md")]
mod lock_macros {}
