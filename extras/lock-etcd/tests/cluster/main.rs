//! `EtcdStore` on real servers.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails"
)]

mod access;
mod faults;
mod formats;
mod locks;
mod support;
