//! Gives other processes their turn at a lock that this one acquires again and again.
//!
//! A store has no wait queue, and this process learns of its own release first, so it would always
//! win. After a series of grants, its calls that may wait therefore pause.

use std::time::Duration;

use crate::backend::AcquireRequest;
use crate::background::clock::BootInstant;

/// How long the waiters of this process may keep the lock among themselves.
const TURN: Duration = Duration::from_secs(1);
/// Replaces [`TURN`] if another process took the lock after this one's last release.
const SHORT_TURN: Duration = Duration::from_millis(100);
/// Replaces [`TURN`] if the first call did not have to wait. Probably nobody else wants the lock
/// then, so the pauses should cost little.
const LONG_TURN: Duration = Duration::from_secs(3);
/// The pause if waiters are notified of releases.
const PAUSE: Duration = Duration::from_millis(50);
/// The pause if waiters poll. With the default backoff, they do so every 260 ms on average.
const PAUSE_FOR_POLLERS: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Turn {
    /// When the current turn ends. `None` if there is none.
    ends: Option<BootInstant>,
    /// True if the current turn has had more than one grant.
    is_series: bool,
    /// The last release, until the next grant or refusal.
    release: Option<LastRelease>,
    has_rivals: bool,
    /// True if the store is known to report releases.
    pub(super) is_notified: bool,
}

#[derive(Clone, Copy)]
struct LastRelease {
    at: BootInstant,
    /// How many acquires had begun by then.
    acquires: u64,
    /// How long other processes need to notice the release and acquire the lock.
    pause: Duration,
}

impl Turn {
    /// Returns how much longer `request` must pause. It pauses for at most a quarter of its wait,
    /// so that it does not time out at a free lock.
    pub(super) fn pause_left(&self, request: &AcquireRequest, now: BootInstant) -> Option<Duration> {
        let (release, ends) = self.release.zip(self.ends)?;
        let left = release.at.plus(release.pause.min(request.max_wait / 4)).since(now);
        (self.is_series && release.at >= ends && !left.is_zero()).then_some(left)
    }

    /// Records a grant for `request`, which was made at `requested`.
    pub(super) fn record_grant(&mut self, request: &AcquireRequest, requested: BootInstant) {
        let is_back_to_back = |(release, ends): (LastRelease, BootInstant)| {
            let has_paused = self.is_series && release.at >= ends;
            !has_paused && requested < release.at.plus(release.pause)
        };
        self.is_series = self.release.take().zip(self.ends).is_some_and(is_back_to_back);
        if !self.is_series {
            let length = match (std::mem::take(&mut self.has_rivals), request.queue) {
                (true, _) => SHORT_TURN,
                (false, Some(_)) => TURN,
                (false, None) => LONG_TURN,
            };
            self.ends = Some(requested.plus(length));
        }
    }

    /// Records that the acquire with this number found the lock held.
    pub(super) fn record_refusal(&mut self, number: u64) {
        if self.release.take_if(|release| number > release.acquires).is_some() {
            (self.ends, self.has_rivals) = (None, true);
        }
    }

    pub(super) fn record_release(&mut self, acquires: u64, latency: Duration, at: BootInstant) {
        let pause = latency + if self.is_notified { PAUSE } else { PAUSE_FOR_POLLERS };
        self.release = Some(LastRelease { at, acquires, pause });
    }
}
