//! What the renewal task does to the state of a lease.

use std::time::Duration;

use tokio::sync::watch;

use super::{LeaseInner, deadline, next_renewal};
use crate::backend::{BackendErrorKind, BackendResult, Renewed};
use crate::background::clock::BootInstant;
use crate::context::outage_log::{FailingOperation, FailureGuard};
use crate::error::LostReason;

impl LeaseInner {
    /// Starts a renewal if one is due at `now`, or soon after. If this returns true, call
    /// [`end_renewal`](Self::end_renewal) after the request.
    #[must_use]
    pub(crate) fn begin_renewal(&self, now: BootInstant) -> bool {
        let early = self.options.renew_every.map_or(Duration::ZERO, |period| {
            (period / 10).min(self.context.capabilities.renewal_window())
        });
        let mut progress = self.progress.lock();
        if !progress.is_renewed_at(now) {
            drop(progress);
            self.report_loss();
            return false;
        }
        if progress.is_renewing || now.plus(early) < progress.next_renewal {
            return false;
        }
        progress.is_renewing = true;
        // Reset `next_renewal` to `NEVER` now, not when the reply arrives. `renew_now` may set
        // `next_renewal` while the request is in flight, and a later reset would erase that
        // renewal.
        let planned = std::mem::replace(&mut progress.next_renewal, BootInstant::NEVER);
        drop(progress);
        let late = now.since(planned);
        if late > self.options.ttl / 10 && self.context.late_renewals.lock().is_due(now) {
            let held = self.context.held_leases.len();
            self.telemetry.renewal_late(self.key(), late, held);
        }
        true
    }

    pub(crate) fn renew_now(&self, now: BootInstant) {
        if self.options.renew_every.is_some() {
            self.progress.lock().schedule_renewal(now);
        }
    }

    /// Makes a renewal due at `now`, even if renewal is turned off. Returns a receiver for
    /// `Signals::renewals`.
    pub(crate) fn request_renewal(&self, now: BootInstant) -> watch::Receiver<Option<String>> {
        let replies = self.signals().renewals.subscribe();
        self.progress.lock().schedule_renewal(now);
        self.reschedule();
        replies
    }

    fn reschedule(&self) {
        if let Some((timer, key)) = self.timer.get()
            && let Some(timer) = timer.upgrade()
        {
            timer.update(std::iter::once_with(|| (*key, self.next_event())));
        }
    }

    /// Returns how long to wait for a reply before retrying a renewal sent at `now`. The timeout is
    /// short enough to leave time for a retry before the deadline.
    pub(crate) fn request_timeout(&self, now: BootInstant) -> Duration {
        const LONGEST: Duration = Duration::from_secs(1);
        let left = self.deadline().since(now);
        (self.options.ttl / 3).min(LONGEST).min(left / 2)
    }

    pub(crate) fn apply_reply(
        &self,
        sent: BootInstant,
        now: BootInstant,
        key_index: usize,
        reply: BackendResult<Renewed>,
    ) {
        let mut progress = self.progress.lock();
        if progress.is_released && !progress.is_storing {
            // Ignore the reply. If the release reached the server first, the renewal found no lock,
            // and that must not be reported as a loss.
            return;
        }
        // A reply that arrives after the deadline cannot revive the lease.
        let is_held = progress.is_renewed_at(now);
        let (mut renewed_with_margin, mut failure_reason) = (None, None);
        match reply {
            Ok(Renewed::Extended) if is_held => {
                renewed_with_margin = Some(progress.deadline.since(now));
                // Never move the deadline back: the reply to a later renewal may have arrived
                // first.
                progress.deadline = progress.deadline.max(deadline(sent, self.options.ttl));
                progress.schedule_renewal(next_renewal(sent, &self.options));
                progress.failing = None;
            }
            Ok(Renewed::Extended) => {}
            Ok(Renewed::Missing) => progress.record_loss(LostReason::Missing),
            Ok(Renewed::Taken) => progress.record_loss(LostReason::Taken),
            Err(failure) if failure.kind == BackendErrorKind::WrongType => progress.record_loss(LostReason::Taken),
            Err(failure) => {
                failure_reason = Some(failure.reason);
                let left = progress.deadline.since(now);
                let delay = (self.options.ttl / 10)
                    .min(left / 8)
                    .clamp(Duration::from_millis(5), Duration::from_secs(1));
                progress.schedule_renewal(now.plus(delay));
                if is_held && progress.failing.is_none() {
                    progress.failing = Some(Box::new(FailureGuard::new(&self.context, FailingOperation::Lease)));
                }
            }
        }
        if is_held && progress.state.loss().is_some() {
            progress.lost_key_index = key_index;
        }
        drop(progress);
        self.announce(failure_reason);
        if let Some(margin) = renewed_with_margin {
            self.metrics.renewed(margin);
            self.telemetry.renewed(self.key(), self.fence);
        }
        self.report_loss();
    }

    /// Marks the renewal as finished. If `next_renewal` is still `NEVER`, no reply has scheduled
    /// the next renewal, so it becomes due immediately.
    pub(crate) fn end_renewal(&self) {
        let now = self.clock.now();
        let mut progress = self.progress.lock();
        if progress.next_renewal == BootInstant::NEVER && self.options.renew_every.is_some() {
            progress.next_renewal = now;
        }
        progress.is_renewing = false;
    }

    /// Returns the deadline that the next holder inherits in a hand-off, and the time by which it
    /// must renew. Normally that is the time of this lease's next renewal. If a renewal is in
    /// flight, it is `now`: the reply will extend only this lease's deadline, so the next holder
    /// needs a renewal of its own.
    pub(crate) fn schedule_after_hand_off(&self, now: BootInstant) -> (BootInstant, BootInstant) {
        let progress = self.progress.lock();
        let next_renewal = if progress.is_renewing {
            now
        } else {
            progress.next_renewal
        };
        (progress.deadline, next_renewal)
    }
}
