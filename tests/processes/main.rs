//! Tests with whole processes: exits, mutual exclusion, and other Redis clients.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod cache;
mod duplicate_path;
mod exclusion;
mod exits;
mod fork;
mod pauses;
mod periodic;
