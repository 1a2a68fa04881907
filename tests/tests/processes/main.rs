//! Whole programs: how they end, what they do to each other's locks, and clients that know nothing of this library.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod exclusion;
mod exits;
mod interop;
mod one_path;
