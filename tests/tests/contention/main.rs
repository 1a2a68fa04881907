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
mod bursts;
mod contender;
mod dead_waiters;
mod exclusion;
mod fairness;
mod foreign_clients;
mod hand_off;
#[cfg(target_os = "linux")] // only its kernel tells how often each thread woke
mod idle;
mod mixed_policies;
mod order;
mod round_trips;
mod server_load;
mod starvation;
mod support;
mod timeouts;
mod waiter_options;
mod waiters_after_loss;
mod waiters_at_shutdown;
mod wakeups;
