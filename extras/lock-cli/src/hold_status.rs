//! Distinguishes locks that are intentionally held for a long time from locks that may be stuck.

use std::time::Duration;

use lock_runtime::admin::{self, LongHold};
use lock_runtime::{Holder, WaitingProcess};

use crate::output::age;

/// A lock with waiters counts as stuck after this time.
const STUCK_AFTER: Duration = Duration::from_secs(5 * 60);

/// Why a lock is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    /// An ordinary call holds the lock. If it has done so for a long time, it may be stuck.
    Held,
    /// A leader holds the lock, and renews it.
    Leader,
    /// A leader holds the lock, but has stopped renewing it.
    LeaderNotRenewing,
    /// `hold_at_least` keeps the lock held, even if the call has finished.
    HoldAtLeast,
    /// A lease has ended, but a PostgreSQL transaction that is tied to it is still open.
    OpenTie,
}

impl Status {
    pub(crate) fn of(holder: &Holder) -> Self {
        if admin::open_tie(holder).is_some() {
            return Self::OpenTie;
        }
        let held_for = holder.since().map(age).unwrap_or_default();
        let long_hold = admin::long_hold(holder);
        Self::new(long_hold, held_for, holder.remaining(), holder.shared_by())
    }

    fn new(long_hold: LongHold, held_for: Duration, remaining: Duration, holders: u64) -> Self {
        let LongHold { is_leader, ttl, .. } = long_hold;
        if let Some(hold_at_least) = long_hold.hold_at_least {
            // Only `hold_at_least` can make `remaining` exceed the ttl, which holds even if the
            // clocks differ. But with several holders, `remaining` may belong to another one.
            if held_for < hold_at_least || (holders == 1 && remaining > ttl) {
                return Self::HoldAtLeast;
            }
        }
        if !is_leader {
            return Self::Held;
        }
        // A healthy leader always has at least half of its ttl left, so less than a third means a
        // missed renewal. Ignore new leases, which the previous release starts with less.
        if remaining < ttl / 3 && held_for > ttl / 2 {
            Self::LeaderNotRenewing
        } else {
            Self::Leader
        }
    }

    /// The name of the status in JSON.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::Leader => "leader",
            Self::LeaderNotRenewing => "leader_not_renewing",
            Self::HoldAtLeast => "hold_at_least",
            Self::OpenTie => "open_tie",
        }
    }
}

/// Returns true if calls wait for a lock that has been held for a long time without a known reason.
pub(crate) fn is_stuck(holder: &Holder) -> bool {
    let limit = STUCK_AFTER.max(holder.hold_at_least().unwrap_or_default());
    let is_old = holder.since().is_some_and(|since| age(since) >= limit);
    is_old && holder.waiters() > 0 && matches!(Status::of(holder), Status::Held | Status::OpenTie)
}

/// Returns true if `process` is waiting to take over from `holder` as the leader. If `holder` is
/// not a leader, it has no standbys.
pub(crate) fn is_standby(holder: &Holder, process: &WaitingProcess) -> bool {
    // Redlock stores no details about waiting processes, so their owner is empty. Assume that they
    // are standbys, like most processes that wait for a leader's lock.
    holder.is_leader() && (process.is_standby() || process.owner().is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ttl is 30 s. All times are in seconds.
    fn status(is_leader: bool, hold_at_least: Option<u64>, held_for: u64, remaining: u64, holders: u64) -> Status {
        let seconds = Duration::from_secs;
        let long_hold = LongHold {
            is_tick: false,
            is_leader,
            hold_at_least: hold_at_least.map(seconds),
            ttl: seconds(30),
        };
        Status::new(long_hold, seconds(held_for), seconds(remaining), holders)
    }

    #[test]
    fn leader_is_healthy_until_it_misses_a_renewal() {
        assert_eq!(status(true, None, 0, 1, 1), Status::Leader);
        assert_eq!(status(true, None, 9_000, 15, 1), Status::Leader);
        assert_eq!(status(true, None, 9_000, 9, 1), Status::LeaderNotRenewing);
    }

    #[test]
    fn status_is_hold_at_least_until_that_time_is_over() {
        let status = |held_for, remaining, holders| status(false, Some(3_600), held_for, remaining, holders);
        assert_eq!(status(600, 3_000, 1), Status::HoldAtLeast);
        assert_eq!(status(3_590, 10, 1), Status::HoldAtLeast);
        assert_eq!(status(9_000, 3_000, 1), Status::HoldAtLeast, "the clocks differ");
        assert_eq!(status(3_700, 25, 1), Status::Held);
        assert_eq!(
            status(3_700, 3_000, 2),
            Status::Held,
            "only the other holder has finished"
        );
    }
}
