//! Keeps this process from starving other processes of a lock.
//!
//! A custom store has no wait queue. The process that releases a lock knows first that it is free,
//! and would always win it again. So after a series of grants, this process pauses before it
//! acquires the lock again.

use std::time::Duration;

use crate::backend::AcquireRequest;
use crate::background::clock::BootInstant;

/// How long the waiters of this process may keep the lock among themselves.
const TURN: Duration = Duration::from_secs(1);
/// Replaces [`TURN`] if another process took the lock after this process last released it.
const SHORT_TURN: Duration = Duration::from_millis(100);
/// Replaces [`TURN`] if the call that starts the turn did not wait for the lock, which suggests
/// that the lock is uncontended.
const LONG_TURN: Duration = Duration::from_secs(3);
/// How long this process pauses after its turn, so that another process can acquire the lock. Used
/// if the store notifies waiters of releases.
const PAUSE: Duration = Duration::from_millis(50);
/// Replaces [`PAUSE`] if the store does not report releases, so that other processes must poll for
/// the lock. Roughly the default average poll interval (260 ms).
const PAUSE_FOR_POLLERS: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Turn {
    /// When this process's turn at the lock ends.
    ends: Option<BootInstant>,
    /// True if this process got the lock several times in a row.
    is_series: bool,
    /// This process's last release. The next grant or refusal clears it.
    release: Option<LastRelease>,
    has_rivals: bool,
    /// True if the store is known to report releases.
    pub(super) is_notified: bool,
}

#[derive(Clone, Copy)]
struct LastRelease {
    at: BootInstant,
    /// The number of acquires that started before this release.
    acquires: u64,
    /// How long other processes need to notice the release and acquire the lock.
    pause: Duration,
}

impl Turn {
    /// Returns how much longer `request` must pause to give other processes a turn. The pause is
    /// capped so that the request does not time out on a free lock.
    pub(super) fn pause_left(&self, request: &AcquireRequest, now: BootInstant) -> Option<Duration> {
        let (release, ends) = self.release.zip(self.ends)?;
        let left = release.at.plus(release.pause.min(request.max_wait / 4)).since(now);
        (self.is_series && release.at >= ends && !left.is_zero()).then_some(left)
    }

    /// Records that `request` was granted. `requested` is when the acquire began.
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

    /// Records that an acquire found the lock held. `number` is the acquire's sequence number for
    /// this key.
    ///
    /// If the acquire started after this process's last release, another process has taken the
    /// lock, so this process's turn ends.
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
