//! High contention on one lock: turns, order, fairness, and the effect of failed or cancelled
//! waiters.
//!
//! Written from the outside, as `behaviour` is. "Another process" is another manager where that is
//! the same to the library, and a real process where something is killed or counted. The documented
//! time limits have room for a loaded machine on top, and stay far below what the fault would cost
//! if it were not handled.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod admission;
mod bounds;
mod bursts;
mod callers;
mod fairness;
mod foreign;
mod handed_off;
#[cfg(target_os = "linux")] // only its kernel tells how often each thread woke
mod idle;
mod killed;
mod lost;
mod neighbour;
mod options;
mod order;
mod round_trips;
mod server_load;
mod shutdown;
mod starvation;
mod support;
mod timeouts;
mod turns;
mod wakeups;
