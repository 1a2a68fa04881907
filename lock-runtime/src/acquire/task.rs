//! The task that acquires a contended lock for all waiters of this process.
//!
//! It runs on the background runtime and has a claim of its own. The first of the [waiters](crate::acquire::waiters)
//! gets what is granted. If the backend has a queue, the tasks of all processes have positions there.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Notify;

use crate::acquire::attempt::{Attempt, Granted, NotGranted, REPLY_TIMEOUT, new_claim, wall_time};
use crate::acquire::turns::Turn;
use crate::acquire::waiter::Waiter;
use crate::acquire::waiters::{FENCES_PER_GRANT, NextStep, hand_off_budget};
use crate::acquire::{Acquirer, FAILURE_BACKOFF};
use crate::backend::{
    AcquireRequest, Claim, FailureKind, Fences, Notification, QueueRequest, SubscribeTo, Subscription,
};
use crate::background::backoff::JitteredBackoff;
use crate::background::clock::BootInstant;
use crate::error::LockError;
use crate::holder::StoredLock;
use crate::key::Key;
use crate::lease::state::deadline;
use crate::options::{Caller, LockMode};

/// The longest ttl of a lock that a release grants to the first queue position. It bounds how long the lock stays taken
/// if that process has died.
const GRANT_TTL: Duration = Duration::from_millis(1_500);
/// The delay before a grant that came by a message is renewed. A shorter body needs no renewal.
const FIRST_RENEWAL_DELAY: Duration = Duration::from_millis(50);
/// The time that this task gives callers to act before it goes on for the others: to send their own requests, or to leave with a result.
const CALLER_TIMEOUT: Duration = Duration::from_millis(100);
/// The ttl of a queue position is the delay until its next request, and this time.
const QUEUE_POSITION_GRACE: Duration = Duration::from_secs(1);
/// The most waiters that are admitted together with the first one. Their requests must all get a reply within one timeout.
const MAX_BATCH: u32 = 500;

/// Acquires the lock `name` until no waiter needs the backend. `changed`: notified when waiters come or leave.
pub(crate) async fn run(acquirer: Acquirer, name: String, changed: Arc<Notify>) {
    let task = AcquireTask {
        acquirer,
        name,
        changed,
    };
    loop {
        match task.next_step() {
            NextStep::Waiter(waiter) => task.acquire_for(&waiter).await,
            NextStep::FirstTries => task.wait_for_first_try().await,
            NextStep::End => return,
        }
    }
}

struct AcquireTask {
    acquirer: Acquirer,
    name: String,
    changed: Arc<Notify>,
}

/// The task's claim on the backend. Its drop releases what the claim has there.
struct TaskClaim<'a> {
    acquirer: &'a Acquirer,
    claim: Claim,
    ttl: Duration,
    subscription: Box<dyn Subscription>,
    /// The number of requests so far.
    requests: u64,
    /// The time of the last request that got a reply.
    answered_at: BootInstant,
    /// The claim has a queue position, or the lock.
    is_stored: bool,
    /// How long the last queue position is valid.
    position_ttl: Duration,
}

impl<'a> TaskClaim<'a> {
    fn new(acquirer: &'a Acquirer, waiter: &Waiter, ttl: Duration) -> Self {
        let claim = new_claim(acquirer.shared(), waiter.keys.clone(), &waiter.options, true);
        Self {
            // Subscribed before the first request, so that no release after it is missed.
            subscription: acquirer.shared().backend.subscribe(SubscribeTo::Grant(&claim)),
            acquirer,
            claim,
            ttl,
            requests: 0,
            answered_at: acquirer.clock().now(),
            is_stored: false,
            position_ttl: Duration::ZERO,
        }
    }
}

impl Drop for TaskClaim<'_> {
    fn drop(&mut self) {
        if self.is_stored {
            // A release grants the lock to a queue position that is still valid.
            self.acquirer.give_up(self.claim.clone(), self.ttl + self.position_ttl);
        }
    }
}

impl AcquireTask {
    fn next_step(&self) -> NextStep {
        self.acquirer.waiters.next_step(&self.name, &self.changed)
    }

    /// Waits until the first caller has its first reply, which mostly comes at once. A caller that is not polled must
    /// not block the others.
    async fn wait_for_first_try(&self) {
        let clock = self.acquirer.clock();
        tokio::select! {
            biased;
            () = self.changed.notified() => {}
            () = clock.sleep_until(clock.now().plus(CALLER_TIMEOUT)) => self.acquirer.waiters.skip_first(&self.name),
        }
    }

    /// Acquires the lock for the first waiter. Returns when a waiter has got it, or when none needs it any more.
    async fn acquire_for(&self, waiter: &Waiter) {
        let (waiters, clock) = (&self.acquirer.waiters, self.acquirer.clock());
        // A shutdown removes the waiters that it refuses. This task serves the others.
        let mut attempt = Attempt::new(&self.acquirer, Caller::InBody);
        let (shortest, longest) = waiter.options.backoff;
        let mut checks = JitteredBackoff::new(shortest, longest);
        let mut failures = JitteredBackoff::new(FAILURE_BACKOFF.0, FAILURE_BACKOFF.1);
        let mut claim = TaskClaim::new(&self.acquirer, waiter, waiter.options.lease.ttl);
        let mut is_first_request = true;
        let mut turn = None;
        attempt.busy_key = waiter.busy_key.get().copied();
        self.queue_for_turn(&mut turn, waiter, attempt.busy_key);
        loop {
            let NextStep::Waiter(_) = self.next_step() else {
                return;
            };
            let calls = waiters.count(&self.name);
            let calls_behind = turn.as_ref().map_or(Some(0), |turn| turn.check(calls));
            if calls_behind.is_none() {
                if claim.requests > 0 {
                    claim = TaskClaim::new(&self.acquirer, waiter, claim.ttl);
                }
                // An overdue waiter needs a last reply, to tell a conflict from an outage.
                if !waiters.any(&self.name, Waiter::is_overdue) {
                    // The timer only keeps the number of calls current.
                    tokio::select! {
                        biased;
                        () = self.changed.notified() => {}
                        () = clock.sleep_until(clock.now().plus(longest.max(CALLER_TIMEOUT))) => {}
                    }
                    continue;
                }
            }
            let now = clock.now();
            if !std::mem::take(&mut is_first_request)
                && waiters.is_busy_now(&self.name, now)
                && self.refuse_if_overdue(&NotGranted::Busy(waiters.holder(&self.name, now)))
            {
                return;
            }
            let check_delay = checks.next();
            claim.requests += 1;
            let request = QueueRequest {
                request_number: claim.requests,
                // A hand-off to another call that shares the lock would pass over those who want it alone.
                fences: if self.acquirer.shared().hand_over && waiter.options.mode != LockMode::Shared {
                    FENCES_PER_GRANT
                } else {
                    1
                },
                calls: calls + calls_behind.unwrap_or(0),
                grant_ttl: claim.ttl.min(GRANT_TTL),
                position_ttl: check_delay + QUEUE_POSITION_GRACE,
            };
            let acquire = AcquireRequest {
                ttl: claim.ttl,
                waited: now.since(waiter.started()),
                queue: calls_behind.map(|_| request),
            };
            claim.position_ttl = request.position_ttl;
            let sent = clock.now();
            let reply = attempt.request(&claim.claim, acquire, || REPLY_TIMEOUT).await;
            let not_granted = match reply {
                Ok(granted) => {
                    claim.is_stored = true;
                    match self.admit(&mut claim, granted).await {
                        Ok(()) => return,
                        Err(OtherTtl) => continue,
                    }
                }
                Err(not_granted) => not_granted,
            };
            claim.is_stored = matches!(not_granted, NotGranted::Queued(_));
            match &not_granted {
                NotGranted::Busy(holder) | NotGranted::Queued(holder) => {
                    claim.answered_at = sent;
                    waiters.record_busy(&self.name, holder.as_ref(), clock.now());
                    self.queue_for_turn(&mut turn, waiter, attempt.busy_key);
                    if self.refuse_if_overdue(&not_granted) {
                        return;
                    }
                }
                NotGranted::Failed(failure) if failure.kind == FailureKind::Split => waiters.record_reply(&self.name),
                NotGranted::Failed(failure) => {
                    waiters.record_missing_reply(&self.name, sent, &failure.reason);
                    // The other tasks may not need the server that fails. If they do, they must notice the outage, too.
                    turn = None;
                }
                NotGranted::ShutDown => {}
            }
            if self.refuse(&not_granted) {
                return;
            }
            if turn.as_ref().is_some_and(|turn| turn.check(calls).is_none())
                && matches!(not_granted, NotGranted::Queued(_))
            {
                // Its position must go now, or it would be in the way of the task whose turn it is.
                continue;
            }
            let notification = self
                .wait_before_retry(&mut *claim.subscription, &not_granted, check_delay, failures.next())
                .await;
            if let Some(Notification::Granted { fence, request_number }) = notification
                // Another request may have been answered since this grant, which was over by then.
                && request_number == claim.requests
                // The lease counts from the last request with a reply, because the time of the grant is unknown. It must be long
                // enough for its first renewal.
                && clock.now() < claim.answered_at.plus(request.grant_ttl / 2)
            {
                let granted = Granted {
                    fences: Fences {
                        first: fence,
                        count: request.fences,
                    },
                    free_permits: 0,
                    sent: claim.answered_at,
                    ttl: request.grant_ttl,
                    granted_at: clock.now(),
                };
                if self.grant_to_first(&mut claim, granted, Grant::ByMessage).is_ok() {
                    return;
                }
                continue;
            }
            #[cfg(feature = "queue")]
            if notification.is_some() {
                self.look_for_result(&mut claim).await;
            }
            if claim.is_stored {
                // So that a later grant shows since when the lock is held, and not since when its holder waited.
                claim.claim.value.since = wall_time();
            } else {
                // Subscribed before the old subscription ends, so that no notification is missed.
                claim = TaskClaim::new(&self.acquirer, waiter, claim.ttl);
            }
        }
    }

    /// Refuses all waiters if they are overdue. Returns true if it did: then nothing must be left in the backend.
    fn refuse_if_overdue(&self, not_granted: &NotGranted) -> bool {
        let are_overdue = !self.acquirer.waiters.any(&self.name, |waiter| !waiter.is_overdue());
        if are_overdue {
            self.refuse(not_granted);
        }
        are_overdue
    }

    /// Reads the result of `once` for the calls that wait for it. If there is one, they need no lock.
    #[cfg(feature = "queue")]
    async fn look_for_result(&self, claim: &mut TaskClaim<'_>) {
        let (shared, waiters, name) = (self.acquirer.shared(), &self.acquirer.waiters, &self.name);
        // An overdue waiter has time for one more request only, and reads the result itself after a conflict.
        if !waiters.any(name, |waiter| waiter.options.awaits_result) || waiters.any(name, Waiter::is_overdue) {
            return;
        }
        let read = shared.result_waiters.begin_read();
        // After a failure, the first waiter reads it under the lock.
        let Ok(Some(record)) = shared.backend.recall(name, REPLY_TIMEOUT).await else {
            return;
        };
        if waiters.any(name, |waiter| !waiter.options.awaits_result) {
            // That call still needs the queue position.
            return shared.result_waiters.publish(name, read, &record);
        }
        if claim.is_stored {
            // Before the calls return, because a release may have granted the lock to the claim. The backend repeats it after a failure.
            let (after, ttl) = (crate::backend::AfterRelease::Nothing, claim.ttl + claim.position_ttl);
            drop(shared.backend.release(&claim.claim, after, ttl).await);
            claim.is_stored = false;
        }
        shared.result_waiters.publish(name, read, &record);
        let limit = self.acquirer.clock().now().plus(CALLER_TIMEOUT);
        let _all_gone_or_not = self
            .acquirer
            .background()
            .timeout_at(limit, self.changed.notified())
            .await;
    }

    /// Lets a call for several locks wait for its [`Turn`] at the key with this index, unless it does already.
    fn queue_for_turn<'a>(&'a self, turn: &mut Option<Turn<'a>>, waiter: &Waiter, busy_key: Option<usize>) {
        // Calls that can hold a lock together must be able to get it together.
        if waiter.keys.are_several()
            && waiter.options.mode == LockMode::Exclusive
            && let Some(key) = busy_key.and_then(|index| waiter.keys.all().get(index))
            && turn.as_ref().is_none_or(|turn| turn.name() != key.name())
        {
            *turn = Some(self.acquirer.turns.join(key.name(), waiter.started(), &self.changed));
        }
    }

    /// Gives the lock to the first waiter, and acquires it for those behind it that fit, too.
    async fn admit(&self, claim: &mut TaskClaim<'_>, granted: Granted) -> Result<(), OtherTtl> {
        let room = match claim.claim.value.mode {
            LockMode::Exclusive => 0,
            LockMode::Permits(_) => granted.free_permits.min(MAX_BATCH),
            LockMode::Shared => MAX_BATCH,
        };
        let batch = self.acquirer.waiters.begin_batch(&self.name, room as usize);
        if batch.is_empty() {
            return self.grant_to_first(claim, granted, Grant::ByReply);
        }
        let replies: FuturesUnordered<_> = batch.iter().map(|waiter| self.request_for(waiter)).collect();
        let mut replies = pin!(replies.peekable());
        // The first waiter gets its lease when these requests have arrived. If its release came before them, it would pass the lock
        // to a later writer.
        let remaining = deadline(granted.sent, granted.ttl).since(granted.granted_at);
        let limit = granted.granted_at.plus(remaining / 4);
        let _arrived_or_slow = self
            .acquirer
            .background()
            .timeout_at(limit, replies.as_mut().peek())
            .await;
        let granted_at = self.acquirer.clock().now();
        let first = self.grant_to_first(claim, Granted { granted_at, ..granted }, Grant::InBatch);
        while let Some((waiter, claim, reply)) = replies.next().await {
            // After a refusal or a failure the waiter stays in the queue, and the next request finds the reason.
            if let Ok(granted) = reply
                && !self.grant_to(waiter, &claim, granted, Grant::InBatch)
            {
                self.acquirer.give_up(claim, granted.ttl);
            }
        }
        self.acquirer.waiters.end_batch(&self.name);
        first
    }

    /// Sends one request for a waiter, with a claim that does not join the backend's queue.
    async fn request_for<'a>(&self, waiter: &'a Arc<Waiter>) -> (&'a Arc<Waiter>, Claim, Result<Granted, NotGranted>) {
        let claim = new_claim(self.acquirer.shared(), waiter.keys.clone(), &waiter.options, false);
        let request = AcquireRequest {
            waited: self.acquirer.clock().now().since(waiter.started()),
            ..AcquireRequest::new(waiter.options.lease.ttl)
        };
        let mut attempt = Attempt::new(&self.acquirer, Caller::InBody);
        let reply = attempt.request(&claim, request, || REPLY_TIMEOUT).await;
        (waiter, claim, reply)
    }

    /// Gives the lock to the first waiter. If there is none, the drop of the claim releases it.
    fn grant_to_first(&self, claim: &mut TaskClaim<'_>, granted: Granted, how: Grant) -> Result<(), OtherTtl> {
        while let Some(waiter) = self.acquirer.waiters.first(&self.name) {
            let options = &waiter.options.lease;
            // A longer lease is not used either: a renewal would shorten it, and its holder would notice that too late.
            if claim.ttl != options.ttl || (how == Grant::ByMessage && options.renew_every.is_none()) {
                claim.ttl = options.ttl;
                return Err(OtherTtl);
            }
            if self.grant_to(&waiter, &claim.claim, granted, how) {
                claim.is_stored = false;
                break;
            }
        }
        Ok(())
    }

    /// Gives the claim's lease to a waiter. Returns false if that one has given up, or has another lease by now.
    fn grant_to(&self, waiter: &Arc<Waiter>, claim: &Claim, granted: Granted, how: Grant) -> bool {
        let (waiters, now) = (&self.acquirer.waiters, granted.granted_at);
        let mut lease = granted.lease(claim.clone(), &waiter.options.lease);
        let remaining = lease.deadline.since(now);
        if how == Grant::ByMessage {
            // The lease has a short ttl. Its first renewal gives it the whole one.
            let soon = now.plus((remaining / 4).min(FIRST_RENEWAL_DELAY));
            lease.next_renewal = lease.next_renewal.min(soon);
        }
        let holder = StoredLock {
            value: claim.value.text(),
            remaining: Some(remaining),
            key_index: 0,
        };
        let Some(others) = waiters.take(&self.name, waiter, &holder, now) else {
            return false;
        };
        if how != Grant::InBatch {
            // The lock is full, which is the last reply that overdue waiters need.
            self.refuse(&NotGranted::Busy(Some(holder)));
        }
        lease.hand_offs = hand_off_budget(now, granted.fences.count, others);
        waiter.grant(lease, Arc::clone(&self.acquirer.keeper));
        true
    }

    /// Refuses overdue waiters, or all waiters if the error is final. Returns true if it refused all.
    fn refuse(&self, not_granted: &NotGranted) -> bool {
        let now = self.acquirer.clock().now();
        let is_shut_down = matches!(not_granted, NotGranted::ShutDown);
        let is_final = is_shut_down || matches!(not_granted, NotGranted::Failed(failure) if failure.kind.is_final());
        self.acquirer.waiters.refuse(&self.name, |waiter| {
            (is_final || waiter.is_overdue()).then(|| error_for(waiter, not_granted, now))
        });
        is_final
    }

    /// Waits for a notification, the end of the holder's ttl, the next check, or a change of the waiters.
    async fn wait_before_retry(
        &self,
        subscription: &mut dyn Subscription,
        not_granted: &NotGranted,
        check_delay: Duration,
        delay: Duration,
    ) -> Option<Notification> {
        let clock = self.acquirer.clock();
        let now = clock.now();
        let next = match not_granted {
            NotGranted::Busy(holder) | NotGranted::Queued(holder) => {
                let remaining = holder.as_ref().and_then(|holder| holder.remaining);
                // Servers round down to whole milliseconds.
                now.plus(remaining.map_or(check_delay, |left| check_delay.min(left + Duration::from_millis(1))))
            }
            NotGranted::Failed(_) | NotGranted::ShutDown => now.plus(delay),
        };
        let listens = matches!(not_granted, NotGranted::Busy(_) | NotGranted::Queued(_));
        tokio::select! {
            biased;
            notification = subscription.notified(), if listens => Some(notification),
            () = self.changed.notified() => None,
            () = clock.sleep_until(next) => None,
        }
    }
}

/// How a grant has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Grant {
    ByReply,
    /// A release has made it, with a short ttl.
    ByMessage,
    /// By a reply, while requests for other waiters are on their way.
    InBatch,
}

/// The first waiter needs a lease with another ttl, which the next request asks for.
struct OtherTtl;

impl Drop for AcquireTask {
    fn drop(&mut self) {
        if !self.acquirer.waiters.task_ended(&self.name, &self.changed) {
            return;
        }
        // The task has panicked, or its runtime has ended. Nothing else asks for these waiters.
        self.acquirer.waiters.refuse(&self.name, |waiter| {
            Some(backend_away_error(
                waiter.key(),
                "the wait was interrupted: its runtime has ended, or it has a bug".to_owned(),
            ))
        });
    }
}

fn error_for(waiter: &Waiter, not_granted: &NotGranted, now: BootInstant) -> LockError {
    match not_granted {
        NotGranted::Busy(holder) | NotGranted::Queued(holder) => waiter.conflict_error(now, holder.clone()),
        NotGranted::ShutDown => waiter.shut_down_error(),
        NotGranted::Failed(failure) => failure.without_source().into_lock_error(waiter.key()),
    }
}

pub(crate) fn no_reply_error(key: &Key) -> LockError {
    backend_away_error(
        key,
        "the backend gave no answer until the wait was over; it hangs, is overloaded, or the network is down"
            .to_owned(),
    )
}

pub(crate) fn backend_away_error(key: &Key, reason: String) -> LockError {
    LockError::Unavailable {
        key: Some(key.clone()),
        reason,
        source: None,
    }
}
