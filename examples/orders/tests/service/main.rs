//! Starts the service as a user would, and checks its responses and its shutdown.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails"
)]

mod deploy;
mod mail;
mod monitoring;
mod replica;
mod responses;
