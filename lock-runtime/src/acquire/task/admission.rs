//! Gives an acquired lock to the first waiter. If the lock allows more holders, also requests it
//! for the next waiters.

use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::{AcquireTask, Acquisition, stored_lock};
use crate::acquire::attempt::{Attempt, Granted, NotGranted, new_claim};
use crate::acquire::grant_pace::{SHORT_BODY, is_paced};
use crate::acquire::wait_queues::{FENCES_PER_GRANT, hand_off_budget};
use crate::acquire::waiter::Waiter;
use crate::backend::{AcquireRequest, Claim};
use crate::background::clock::BootInstant;
use crate::holder::LongHold;
use crate::lease::state::deadline;
use crate::options::{Caller, LockMode};

/// A grant that arrives as a notification has only a short ttl, so its first renewal is due after
/// this delay at the latest. The renewal is not immediate, so that a body that finishes sooner
/// needs none.
const FIRST_RENEWAL_DELAY: Duration = Duration::from_millis(50);
/// The maximum number of acquire requests in a batch. A larger batch could time out before the
/// server has answered it.
const MAX_BATCH: u32 = 1_000;

/// How a grant arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Grant {
    ByReply,
    /// The grant arrived as a notification, because the previous holder's release passed the lock
    /// to this claim. It has only a short ttl.
    ByMessage,
    /// The grant arrived in a reply, while requests for other waiters were in flight.
    InBatch,
}

impl Acquisition<'_, '_> {
    /// Gives the grant to the first waiter, and sends a batch of acquires for the waiters that can
    /// share the lock. Returns `Continue` if the first waiter needs another request.
    pub(super) async fn admit(&mut self, granted: Granted) -> ControlFlow<()> {
        let task = self.task;
        let room = match self.claim.claim.value.mode {
            LockMode::Exclusive => return self.grant_to_first(granted, Grant::ByReply),
            LockMode::Permits(_) => granted.free_permits.min(MAX_BATCH),
            LockMode::Shared => MAX_BATCH,
        } as usize;
        if let Some(turn) = self.turn.as_ref().filter(|turn| turn.has_come()) {
            turn.let_others_try(room);
        }
        let own_reader = || self.is_shared().then(|| Arc::clone(&self.waiter));
        let Some(first) = self.receiver().or_else(own_reader) else {
            return Break(());
        };
        let batch = task.with_queue(|queue| queue.begin_batch(&first, room));
        if batch.is_empty() {
            return self.grant_to_first(granted, Grant::ByReply);
        }
        let replies: FuturesUnordered<_> = batch.iter().map(|waiter| task.request_for(waiter)).collect();
        let mut replies = pin!(replies.peekable());
        // Wait for the batch's first reply before giving the first waiter its lease, but for at
        // most a quarter of the lease's remaining time. Otherwise that waiter could release the
        // lock before the batch reaches the server, and a waiting writer would get the lock ahead
        // of the batch.
        let remaining = deadline(granted.sent, granted.ttl).since(granted.granted_at);
        let limit = granted.granted_at.plus(remaining / 4);
        let first_reply = replies.as_mut().peek();
        let _arrived_or_slow = task.acquirer.background().timeout_at(limit, first_reply).await;
        let granted_at = task.now();
        let flow = self.grant_to_first(Granted { granted_at, ..granted }, Grant::InBatch);
        let (mut admitted, mut refused_after) = (0, None);
        while let Some((waiter, claim, reply)) = replies.next().await {
            admitted += usize::from(reply.is_ok());
            if let Err(NotGranted::Busy(_)) = reply {
                refused_after.get_or_insert_with(|| task.now().since(granted.granted_at));
            }
            // A waiter whose request did not succeed stays queued and is retried later.
            if let Ok(granted) = reply
                && !task.grant_to(waiter, &claim, granted, Grant::InBatch)
            {
                task.acquirer.give_up(claim, granted.ttl);
            }
        }
        task.with_queue(|queue| queue.end_batch(admitted, refused_after));
        if !self.is_shared() && batch.len() == room {
            // `room` is the number of free permits, and the batch requested all of them, so treat
            // the semaphore as full. Fail the timed-out waiters with a conflict now. Normally a
            // "busy" reply triggers that, but the server may have granted every request.
            let (now, holder) = (task.now(), task.with_queue(|queue| queue.holder(task.now())));
            task.with_queue(|queue| queue.record_busy(holder.as_ref(), now));
            let _whether_any_is_left = task.refuse(&NotGranted::Busy(holder));
        }
        flow
    }

    fn is_shared(&self) -> bool {
        self.claim.claim.value.mode == LockMode::Shared
    }

    /// Returns the waiter that may receive the claim's lease, normally the first one. For a shared
    /// lock, only the reader for which the claim was created may receive it. Giving it to a later
    /// reader could let that reader overtake a waiting writer.
    pub(super) fn receiver(&self) -> Option<Arc<Waiter>> {
        if !self.is_shared() {
            return self.task.with_queue(|queue| queue.first());
        }
        self.waiter.is_queued().then(|| Arc::clone(&self.waiter))
    }

    /// Gives the claim's lease to its [receiver](Self::receiver), if any. Returns `Continue` if the
    /// claim must request the lock again, because the grant does not suit the receiver.
    pub(super) fn grant_to_first(&mut self, granted: Granted, how: Grant) -> ControlFlow<()> {
        while let Some(waiter) = self.receiver() {
            let options = &waiter.options.lease;
            // The last request may have been sent for another waiter, so the lock's label (leader
            // or `hold_at_least`) may be wrong for this one.
            let has_wrong_label = self.claim.claim.value.long_hold != LongHold::label(options);
            if has_wrong_label && how != Grant::ByMessage {
                // The label is part of the lock value, which not every backend can change while the
                // lock is held. So release the lock and start over. Only after a grant `ByMessage`
                // can a new request correct the label, which happens below.
                return Break(());
            }
            let is_stale = !waiter.may_use_grant(granted.issued_after);
            if is_stale && std::mem::replace(&mut self.had_stale_grant, true) {
                // Callers give up faster than the server replies. Release the lock, because asking
                // again for each new caller would keep it from other processes forever.
                return Break(());
            }
            // Request the lock again if the grant does not suit this waiter:
            //
            // - It has the wrong label.
            // - Its fencing token may be older than this waiter's call.
            // - It has another ttl. Even a longer ttl is unsafe: a renewal would shorten it while
            //   the holder relies on the old deadline.
            // - It came `ByMessage`, so it has only a short ttl, and this waiter never renews.
            if has_wrong_label
                || is_stale
                || self.claim.ttl != options.ttl
                || (how == Grant::ByMessage && options.renew_every.is_none())
            {
                // Set `was_granted`, so that the next request keeps the lock's value: Redis
                // identifies the holder by that value. After a grant by notification (`ByMessage`),
                // the value may still change.
                self.claim.was_granted |= how != Grant::ByMessage;
                self.claim.ttl = options.ttl;
                return Continue(());
            }
            if self.task.grant_to(&waiter, &self.claim.claim, granted, how) {
                let (latency, now) = (self.attempt.latency, granted.granted_at);
                let delay =
                    is_paced(&waiter.options).then(|| self.task.with_queue(|queue| queue.pace.record(latency, now)));
                (self.claim.is_stored, self.claim.release_delay) = (false, Some(delay.unwrap_or(SHORT_BODY)));
                break;
            }
        }
        Break(())
    }
}

impl AcquireTask {
    /// Sends one acquire request for `waiter`, without joining the server's wait queue.
    async fn request_for<'a>(&self, waiter: &'a Arc<Waiter>) -> (&'a Arc<Waiter>, Claim, Result<Granted, NotGranted>) {
        let claim = new_claim(self.acquirer.context(), waiter.keys.clone(), &waiter.options, false);
        let request = AcquireRequest {
            waited: self.now().since(waiter.arrived),
            ..AcquireRequest::new(waiter.options.lease.ttl)
        };
        let mut attempt = Attempt::new(&self.acquirer, Caller::InBody);
        let reply = attempt.request(&claim, &request, BootInstant::NEVER).await;
        (waiter, claim, reply)
    }

    /// Gives `waiter` the lease. Returns false if the waiter has left or already has a lease.
    fn grant_to(&self, waiter: &Arc<Waiter>, claim: &Claim, granted: Granted, how: Grant) -> bool {
        let now = granted.granted_at;
        let mut lease = granted.lease(claim.clone(), &waiter.options.lease);
        let remaining = lease.deadline.since(now);
        if how == Grant::ByMessage {
            // A grant by message has only a short ttl. Schedule the first renewal early, to extend
            // the lease to its full ttl in time.
            let soon = now.plus((remaining / 4).min(FIRST_RENEWAL_DELAY));
            lease.next_renewal = lease.next_renewal.min(soon);
        }
        let holder = stored_lock(claim, remaining);
        let Some(others) = self.with_queue(|queue| queue.take(waiter, &holder, now, FENCES_PER_GRANT as usize)) else {
            return false;
        };
        if how != Grant::InBatch {
            // `waiter` now holds the lock. Fail the other waiters that are past their deadline with
            // a conflict, and report `waiter` as the holder.
            let _whether_any_is_left = self.refuse(&NotGranted::Busy(Some(holder)));
        }
        lease.hand_offs = Some(Box::new(hand_off_budget(&granted, others)));
        waiter.grant(lease, &self.acquirer.active_leases);
        true
    }
}
