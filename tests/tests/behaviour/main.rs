//! The public guarantees of the library, tested on every backend.
//!
//! The tests are written from the outside: they know the public names, what the documentation says
//! about them and, in `redis_layout`, what other clients of the same server see. A test is named as
//! the sentence that it holds the library to.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod cached_results;
mod campaign;
mod cancellation;
mod compensation;
mod conflicts;
mod current;
mod errors;
mod extend;
mod fences;
mod guard;
mod guard_drop;
mod hold_at_least;
mod hold_at_least_ends;
mod holders;
mod holding;
mod joined;
mod key_lists;
mod keys;
mod lead;
mod loss;
mod manager;
mod multi_key;
mod once;
mod operators;
mod order;
mod paused_clock;
mod periodic;
mod policies;
mod properties;
mod redis_layout;
mod reentry;
mod release;
mod runtimes;
mod settings;
mod sharing;
mod shield;
mod shutdown;
mod shutdown_nested;
mod subscribers;
mod support;
mod templates;
mod thread_default;
mod tracing;
mod urls;
mod validity;
mod waiting;
