//! When a command is stopped, and the clock that the wrapper and the watchdog share.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// How often both processes read the clock. One long timer would stop while the machine is
/// suspended.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How much of the lease remains at each step of stopping a command.
pub(super) struct Margins {
    /// The watchdog sends SIGTERM. A lease that is renewed on time has about twice as much left.
    pub(super) terminate: Duration,
    /// The watchdog sends SIGKILL.
    pub(super) kill: Duration,
    /// The wrapper sends SIGKILL, because the watchdog has not done its work.
    pub(super) take_over: Duration,
}

impl Margins {
    pub(super) fn of(ttl: Duration) -> Self {
        Self {
            terminate: ttl / 3,
            kill: ttl / 10,
            take_over: ttl / 15,
        }
    }
}

/// Returns the time since boot, including suspensions. Unlike an `Instant`, it can be sent to
/// another process.
pub(super) fn now() -> Duration {
    #[cfg(target_os = "linux")]
    let time = clock_gettime(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    let time = clock_gettime(ClockId::Monotonic);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.try_into().unwrap_or_default())
}
