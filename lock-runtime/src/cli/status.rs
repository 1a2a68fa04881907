//! Tells the locks that are held for a long time on purpose from those that may be stuck.

use std::time::Duration;

use super::output::age;
use crate::holder::{Holder, LongHold, WaitingProcess};

/// Why a lock is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    /// A call holds the lock. If that lasts, the call may be stuck.
    Held,
    /// A leader holds the lock, and renews it.
    Leader,
    /// A leader holds the lock, but has stopped renewing it.
    LeaderNotRenewing,
    /// `hold_at_least` keeps the lock held, even if the call has finished.
    HoldAtLeast,
}

impl Status {
    pub(super) fn of(holder: &Holder) -> Self {
        let held_for = holder.since().map(age).unwrap_or_default();
        Self::new(holder.long_hold(), held_for, holder.remaining(), holder.shared_by())
    }

    fn new(long_hold: LongHold, held_for: Duration, remaining: Duration, holders: u64) -> Self {
        let LongHold {
            is_leader,
            hold_at_least,
            ttl,
        } = long_hold;
        if let Some(hold_at_least) = hold_at_least {
            let left = hold_at_least.saturating_sub(held_for);
            let is_kept = if holders > 1 {
                // `remaining` may belong to another holder, so it says nothing about this one.
                !left.is_zero()
            } else {
                // A renewal leaves at most one ttl, so more than that proves that the call has
                // finished. During the last ttl, a finished call looks like a running one.
                remaining > ttl || (!left.is_zero() && left <= ttl && !is_leader)
            };
            if is_kept {
                return Self::HoldAtLeast;
            }
        }
        if !is_leader {
            return Self::Held;
        }
        // A lease is renewed when at least half of its ttl is left. A new lease is exempt, because
        // a waiter's grant has a short ttl until the first renewal.
        if remaining < ttl / 3 && held_for > ttl / 2 {
            Self::LeaderNotRenewing
        } else {
            Self::Leader
        }
    }

    /// The name of the status in JSON.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::Leader => "leader",
            Self::LeaderNotRenewing => "leader_not_renewing",
            Self::HoldAtLeast => "hold_at_least",
        }
    }
}

/// Returns true if `process` waits to succeed the leader `holder`. Standbys behind any other holder
/// count as plain waiters, because that holder keeps the service from having a leader.
pub(super) fn is_standby(holder: &Holder, process: &WaitingProcess) -> bool {
    // Redlock knows nothing about a waiting process, so assume the usual case.
    holder.is_leader() && (process.is_standby() || process.owner().is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ttl is 30 s. All times are in seconds.
    fn status(is_leader: bool, hold_at_least: Option<u64>, held_for: u64, remaining: u64, holders: u64) -> Status {
        let seconds = Duration::from_secs;
        let long_hold = LongHold {
            is_leader,
            hold_at_least: hold_at_least.map(seconds),
            ttl: seconds(30),
        };
        Status::new(long_hold, seconds(held_for), seconds(remaining), holders)
    }

    #[test]
    fn a_leader_is_healthy_until_it_misses_a_renewal() {
        assert_eq!(status(true, None, 0, 1, 1), Status::Leader);
        assert_eq!(status(true, None, 9_000, 15, 1), Status::Leader);
        assert_eq!(status(true, None, 9_000, 9, 1), Status::LeaderNotRenewing);
    }

    #[test]
    fn hold_at_least_does_not_excuse_a_call_that_still_runs() {
        let status = |held_for, remaining, holders| status(false, Some(3_600), held_for, remaining, holders);
        assert_eq!(status(600, 3_000, 1), Status::HoldAtLeast);
        assert_eq!(status(3_590, 10, 1), Status::HoldAtLeast);
        assert_eq!(status(9_000, 3_000, 1), Status::HoldAtLeast, "the clocks differ");
        assert_eq!(status(600, 25, 1), Status::Held);
        assert_eq!(status(3_700, 25, 1), Status::Held);
        assert_eq!(
            status(3_700, 3_000, 2),
            Status::Held,
            "only the other holder has finished"
        );
    }
}
