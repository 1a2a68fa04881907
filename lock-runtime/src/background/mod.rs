//! Infrastructure for background work: a thread, its runtime, timers and clocks. This module does
//! not depend on leases.

pub(crate) mod backoff;
pub(crate) mod clock;
pub(crate) mod fork;
pub(crate) mod join_all;
pub(crate) mod log_throttle;
pub(crate) mod paced;
pub(crate) mod random;
pub(crate) mod retry;
pub(crate) mod runtime;
pub(crate) mod task;
pub(crate) mod thread;
pub(crate) mod thread_exit;
pub(crate) mod timer;
