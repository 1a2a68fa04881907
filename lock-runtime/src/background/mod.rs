//! Runs work that no caller waits for: a thread, its runtime, timers, clocks. Knows nothing of leases.

pub(crate) mod backoff;
pub(crate) mod clock;
pub(crate) mod exit;
pub(crate) mod join;
pub(crate) mod latency;
pub(crate) mod runtime;
pub(crate) mod thread;
pub(crate) mod timer;
