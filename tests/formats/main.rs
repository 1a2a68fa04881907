//! What one version of the library stores or sends, the next one must read, and write in the same
//! way. If a test here fails, follow "Changing a format" in CONTRIBUTING.md.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod postgres;
mod redis;
mod requests;
mod sample;
mod shop;
mod store;
mod stored;
mod workshop;
