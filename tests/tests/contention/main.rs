//! High contention on one lock: mutual exclusion, order, fairness, and waiters that fail or are
//! cancelled.
//!
//! "Another process" is another manager where the library cannot tell the difference, and a real
//! process where a test kills or measures it. Time bounds allow for a busy machine, but stay far
//! below the delay that the fault would cause if the library did not handle it.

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
