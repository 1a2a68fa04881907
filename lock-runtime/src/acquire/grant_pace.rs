//! Decides how long the next waiter delays its request after a grant to this process.
//!
//! A request that follows the holder's release at once gets the lock in one round trip. If an
//! earlier request is still in flight at the release, the waiter needs that reply first, which
//! costs up to another round trip. So while bodies are short, it waits for the release.

use std::time::Duration;

use crate::background::clock::BootInstant;
use crate::options::{LockMode, ResolvedOptions};

/// The shortest delay. It is enough for a body that does no I/O.
pub(super) const SHORT_BODY: Duration = Duration::from_millis(2);
/// After a delay has let another caller in, this many grants are not followed by a long delay.
const PAUSE: u8 = 32;

/// Returns true if such a call may wait for a release outside the server's wait queue. A semaphore
/// may have other permits, and the release that caches a `once` result wakes only queued waiters.
pub(super) fn is_paced(options: &ResolvedOptions) -> bool {
    options.mode == LockMode::Exclusive && !options.awaits_result
}

/// The pace at which the waiters of this process get one lock.
#[derive(Default)]
pub(super) struct GrantPace {
    last_grant: Option<BootInstant>,
    /// True if the delay after the last grant was longer than [`SHORT_BODY`].
    was_delayed: bool,
    /// How many more grants are followed by the shortest delay, whatever their pace.
    paused_for: u8,
}

impl GrantPace {
    /// Records a grant whose request took `latency`. Returns how long to wait for its release.
    ///
    /// Two grants within 2.5 round trips mean that the body was short, and that no other process
    /// held the lock in between. Otherwise the next waiter joins the server's wait queue at once.
    pub(super) fn record(&mut self, latency: Duration, now: BootInstant) -> Duration {
        let last = self.last_grant.replace(now);
        let is_quick = last.is_some_and(|last| now.since(last) < latency * 5 / 2);
        self.was_delayed = is_quick && self.paused_for == 0;
        self.paused_for = self.paused_for.saturating_sub(1);
        if self.was_delayed {
            SHORT_BODY.max(latency * 2)
        } else {
            SHORT_BODY
        }
    }

    /// Records that another caller took the lock after a grant. A delayed waiter has no position on
    /// the server, so that caller may be a later one.
    pub(super) fn record_other_holder(&mut self) {
        if std::mem::take(&mut self.was_delayed) {
            self.paused_for = PAUSE;
        }
    }
}
