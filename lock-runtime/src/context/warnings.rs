//! Rate-limits the warnings about individual calls, leases and jobs, which would otherwise flood
//! the log during an outage.

use std::collections::HashMap;
use std::time::Duration;

use crate::background::clock::{BootInstant, Clock};
use crate::sync::Mutex;

/// How many warnings of one kind may be logged at once.
const BURST: u32 = 3;
/// After a burst, one more warning is allowed per interval.
const INTERVAL: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Warning {
    LeaseLost,
    ReleasedLate,
    CandidateRefused,
    RunFailed,
    TicksSkipped,
    SuccessNotRecorded,
    #[cfg(feature = "once")]
    NotCached,
    #[cfg(feature = "once")]
    OtherResultCached,
    #[cfg(feature = "queue")]
    JobFailed,
    #[cfg(feature = "queue")]
    JobNotStarted,
    #[cfg(feature = "queue")]
    JobLeaseExpired,
    #[cfg(feature = "queue")]
    JobNotSettled,
    #[cfg(feature = "queue")]
    JobNotWithdrawn,
    #[cfg(feature = "queue")]
    OtherJobKey,
    #[cfg(feature = "queue")]
    RenamedArgument,
}

/// One token bucket per kind of warning, stored as `(time when full again, suppressed warnings)`.
#[derive(Default)]
pub(crate) struct Warnings(Mutex<HashMap<Warning, (BootInstant, u64)>>);

impl Warnings {
    /// Returns `None` if the warning must not be logged. Otherwise returns how many of its kind
    /// were suppressed since the last one.
    pub(crate) fn admit(&self, kind: Warning) -> Option<u64> {
        let now = Clock::for_caller().now();
        let mut buckets = self.0.lock();
        let (full_at, suppressed) = buckets.entry(kind).or_insert((now, 0));
        if full_at.since(now) > INTERVAL * (BURST - 1) {
            *suppressed += 1;
            return None;
        }
        *full_at = now.max(*full_at).plus(INTERVAL);
        Some(std::mem::take(suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warnings_after_burst_are_throttled_and_counted() {
        let warnings = Warnings::default();
        let logged = |kind| (0..10).filter_map(|_| warnings.admit(kind)).collect::<Vec<_>>();
        assert_eq!(logged(Warning::LeaseLost), [0, 0, 0]);
        assert_eq!(logged(Warning::RunFailed), [0, 0, 0]);
        tokio::time::sleep(INTERVAL).await;
        assert_eq!(logged(Warning::LeaseLost), [7]);
        tokio::time::sleep(INTERVAL * 100).await;
        assert_eq!(logged(Warning::LeaseLost), [9, 0, 0]);
    }
}
