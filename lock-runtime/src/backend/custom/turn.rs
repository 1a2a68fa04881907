//! Gives other processes their turn at a lock that always has waiters in this one.
//!
//! A store has no wait queue, and this process learns of its own release first. Its waiters would
//! therefore always win. So after they have had the lock for a while, they pause.

use std::time::Duration;

use crate::background::clock::BootInstant;

/// How long the waiters of this process may keep the lock among themselves.
const TURN: Duration = Duration::from_secs(1);
/// Replaces [`TURN`] if another process took the lock after this one's last release.
const SHORT_TURN: Duration = Duration::from_millis(100);
/// The pause if waiters are notified of releases.
const PAUSE: Duration = Duration::from_millis(50);
/// The pause if waiters poll. With the default backoff, they do so every 260 ms on average.
const PAUSE_FOR_POLLERS: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Turn {
    /// When the current turn ends. `None` until a waiter gets the lock.
    ends: Option<BootInstant>,
    paused_until: Option<BootInstant>,
    /// How many acquires had begun at the last release. `None` after the next grant or refusal.
    released_after: Option<u64>,
    has_rivals: bool,
    /// True if the store does not report releases.
    pub(super) is_polled: bool,
}

impl Turn {
    pub(super) fn is_paused(&self, now: BootInstant) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }

    pub(super) fn record_grant(&mut self) {
        self.released_after = None;
    }

    /// Starts a turn, unless one is in progress.
    pub(super) fn record_grant_to_waiter(&mut self, now: BootInstant) {
        let length = if self.has_rivals { SHORT_TURN } else { TURN };
        self.ends.get_or_insert(now.plus(length));
        self.has_rivals = false;
    }

    /// Records that the acquire with this number found the lock held.
    pub(super) fn record_refusal(&mut self, number: u64) {
        if self.released_after.take_if(|after| number > *after).is_some() {
            (self.ends, self.has_rivals) = (None, true);
        }
    }

    /// Records a release. If it ends the turn, returns when the waiters may continue.
    pub(super) fn record_release(&mut self, acquires: u64, latency: Duration, now: BootInstant) -> Option<BootInstant> {
        self.released_after = Some(acquires);
        self.ends.take_if(|ends| now >= *ends)?;
        let pause = if self.is_polled { PAUSE_FOR_POLLERS } else { PAUSE };
        self.paused_until = Some(now.plus(pause + latency));
        self.paused_until
    }
}
