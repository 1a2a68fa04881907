//! The clock that all processes share, and this process's CPU time.

use rustix::time::{ClockId, Timespec, clock_gettime};

/// Returns the monotonic clock in nanoseconds. Values are comparable between processes.
pub(crate) fn now() -> u64 {
    nanoseconds(clock_gettime(ClockId::Monotonic))
}

/// Nanoseconds of processor time that all threads of this process have used.
pub(crate) fn processor() -> u64 {
    nanoseconds(clock_gettime(ClockId::ProcessCPUTime))
}

fn nanoseconds(time: Timespec) -> u64 {
    let whole = u64::try_from(time.tv_sec).unwrap_or_default();
    whole * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap_or_default()
}

/// Returns the microseconds from `from` to `to`, which may be negative.
pub(crate) fn micros(from: u64, to: u64) -> f64 {
    (to as f64 - from as f64) / 1e3
}
