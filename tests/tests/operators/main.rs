//! What operators see: metrics, the CLI and its web page.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod browser;
mod cli;
mod metrics;
mod page;
mod show;
mod support;
