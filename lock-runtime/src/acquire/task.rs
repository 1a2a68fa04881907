//! The task that acquires a contended lock for all waiters of this process.
//!
//! The task runs on the background runtime and has its own claim. Each grant goes to the first of
//! the [waiters](crate::acquire::wait_queues). If the backend has its own wait queue, the task
//! joins it on behalf of these waiters.

mod admission;

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::Notify;

use self::admission::Grant;
use crate::acquire::attempt::{Attempt, Granted, NotGranted, new_claim, wall_time};
use crate::acquire::grant_pace::{SHORT_BODY, is_paced};
use crate::acquire::reservation::Reservation;
use crate::acquire::turns::{Permission, Ticket, Turn, turn_name};
use crate::acquire::wait_queue::{NextStep, WaitQueue};
use crate::acquire::wait_queues::FENCES_PER_GRANT;
use crate::acquire::waiter::Waiter;
use crate::acquire::{Acquirer, FAILURE_BACKOFF};
use crate::backend::{
    AcquireRequest, BackendErrorKind, Claim, Fences, Notification, QueueRequest, SubscribeTo, Subscription,
};
use crate::background::backoff::JitteredBackoff;
use crate::background::clock::BootInstant;
use crate::background::runtime::RunToEnd;
use crate::error::LockError;
use crate::holder::{LongHold, StoredLock};
use crate::lease::release;
use crate::options::{Caller, LockMode};

/// The initial ttl of a lock that a release passes to a waiting process, not counting server
/// latency. It is short, because the waiter may have died.
const GRANT_TTL: Duration = Duration::from_millis(1_500);
/// How long the acquire task waits for a slow caller, such as the first waiter while it sends its
/// own request.
const CALLER_TIMEOUT: Duration = Duration::from_millis(100);
/// The task keeps its position in the server's wait queue only while it keeps polling. This is how
/// late a poll may be before that position expires.
const QUEUE_POSITION_GRACE: Duration = Duration::from_secs(1);
/// How long after its last request a claim that is next in line may put off its poll. If a lock
/// changes hands this fast, the grant arrives first, and the poll would add half to its cost.
const NEXT_POLL_DELAY: Duration = Duration::from_millis(10);

/// Acquires the lock for each waiter of the wait queue `name` in turn, until none is left to serve.
/// `changed` is notified when waiters join or leave.
pub(crate) async fn run(acquirer: Acquirer, name: String, changed: Arc<Notify>, mut ticket: Option<Box<Ticket>>) {
    let task = AcquireTask {
        acquirer,
        name,
        changed,
    };
    let mut last_claim: Option<TaskClaim<'_>> = None;
    loop {
        let (step, awaited_release) = task.with_queue(|queue| (queue.next_step(), queue.take_awaited_release()));
        let release_delay = last_claim.as_ref().and_then(|claim| claim.release_delay);
        let release = last_claim.take().and_then(|mut claim| claim.release());
        match step {
            NextStep::Waiter(waiter) => {
                // The last claim may hold the lock without a caller. Wait for its release, or it
                // could refuse the next request and fail a call with a false conflict.
                if let Some(release) = release.filter(|_| waiter.options.mode != LockMode::Shared) {
                    release.await;
                }
                drop(awaited_release);
                last_claim = Some(Acquisition::new(&task, waiter, &mut ticket).run(release_delay).await);
            }
            NextStep::FirstTries => {
                drop((release, awaited_release));
                task.wait_for_first_try().await;
            }
            NextStep::End => {
                drop(ticket);
                if let Some(release) = release {
                    release.await;
                }
                return drop(awaited_release);
            }
        }
    }
}

struct AcquireTask {
    acquirer: Acquirer,
    name: String,
    changed: Arc<Notify>,
}

impl AcquireTask {
    fn with_queue<T: Default>(&self, change: impl FnOnce(&mut WaitQueue) -> T) -> T {
        self.acquirer.waiters.with(&self.name, change)
    }

    fn has_overdue(&self) -> bool {
        self.with_queue(|queue| queue.has_overdue())
    }

    #[cfg(feature = "once")]
    fn any(&self, condition: fn(&Waiter) -> bool) -> bool {
        self.with_queue(|queue| queue.waiters().any(|waiter| condition(waiter)))
    }

    fn now(&self) -> BootInstant {
        self.acquirer.clock().now()
    }

    /// Waits up to `time` for a change in the wait queue. Returns false on timeout.
    async fn wait_for_change(&self, time: Duration) -> bool {
        tokio::select! {
            biased;
            () = self.changed.notified() => true,
            () = self.acquirer.clock().sleep_until(self.now().plus(time)) => false,
        }
    }

    /// Waits while the first waiter sends its own acquire request. After a timeout, this task sends
    /// requests too, so that a hanging or failing request does not block the queue. The waiter
    /// keeps its position.
    async fn wait_for_first_try(&self) {
        let patience = self.acquirer.background().latency.at_least(CALLER_TIMEOUT);
        if !self.wait_for_change(patience).await {
            self.with_queue(WaitQueue::take_over);
        }
    }

    /// Delays a multi-key request while this process is about to release the contended key.
    async fn wait_for_expected_release(&self, turn: &Turn<'_>) {
        // A waiter that has timed out waits briefly too. Under overload all have, and their last
        // requests would be refused.
        let overdue_limit = self.now().plus(CALLER_TIMEOUT);
        while let Some(time) = turn.time_to_release(self.now())
            && let Some(first) = self.with_queue(|queue| queue.first())
            && (!first.is_overdue() || self.now() < overdue_limit)
        {
            self.wait_for_change(time.min(CALLER_TIMEOUT)).await;
        }
    }

    /// Fails the waiters that are past their deadline, or all waiters if the error is permanent.
    /// Returns `Break` if none is left.
    fn refuse(&self, not_granted: &NotGranted) -> ControlFlow<()> {
        let is_final = match not_granted {
            NotGranted::Busy(_) | NotGranted::Queued(_) => false,
            NotGranted::Failed(failure) => failure.kind.is_final(),
            NotGranted::ShutDown => true,
        };
        let (refused, left) = self.with_queue(|queue| {
            let refused = if is_final {
                queue.remove_if(|_| true)
            } else {
                queue.remove_overdue()
            };
            (refused, queue.waiters().len())
        });
        for waiter in refused {
            waiter.finish(Err(self.error_for(&waiter, not_granted)));
        }
        if left == 0 { Break(()) } else { Continue(()) }
    }

    fn error_for(&self, waiter: &Waiter, not_granted: &NotGranted) -> LockError {
        let now = self.now();
        match not_granted {
            NotGranted::Busy(holder) | NotGranted::Queued(holder) => waiter.conflict_error(now, holder.clone()),
            NotGranted::ShutDown => waiter.shut_down_error(),
            // A split vote is no outage. But it is a conflict only if someone has held the lock
            // during the wait. Otherwise all competitors could skip their work.
            NotGranted::Failed(failure)
                if failure.kind == BackendErrorKind::Split
                    && self.with_queue(|queue| queue.was_busy_since(waiter.started)) =>
            {
                waiter.conflict_error(now, None)
            }
            NotGranted::Failed(failure) => failure.without_source().into_lock_error(waiter.key()),
        }
    }
}

impl Drop for AcquireTask {
    fn drop(&mut self) {
        // Fail all waiters that are still in the queue. If the task panicked or its runtime shut
        // down, nothing else would request the lock for them.
        let abandoned = self.with_queue(|queue| queue.task_ended(&self.changed).then(|| queue.remove_if(|_| true)));
        for waiter in abandoned.unwrap_or_default() {
            let reason = "the wait for the lock was interrupted, because the lock manager's background task panicked or its runtime shut down; look for an earlier panic message";
            waiter.finish(Err(waiter.backend_error(reason)));
        }
    }
}

/// The task's claim on the backend. Dropping it releases its lock or wait queue position.
struct TaskClaim<'a> {
    acquirer: &'a Acquirer,
    claim: Claim,
    ttl: Duration,
    subscription: Box<dyn Subscription>,
    requests: u64,
    /// The send time of the most recent request that got a reply.
    replied_at: BootInstant,
    /// True if the backend has a lock or a wait queue position for this claim, which must be
    /// released.
    is_stored: bool,
    position_ttl: Duration,
    /// True if a reply granted the lock, but the claim must request it again because the waiter
    /// needs a different ttl. The claim holds the lock meanwhile, so its lock value must not
    /// change: Redis identifies the holder by that value.
    was_granted: bool,
    /// True once the claim has received [`Notification::Next`].
    was_next: bool,
    /// How long the next waiter waits for the release. `Some` once a waiter has the claim's lease.
    release_delay: Option<Duration>,
}

impl<'a> TaskClaim<'a> {
    fn new(acquirer: &'a Acquirer, waiter: &Waiter, ttl: Duration) -> Self {
        let claim = new_claim(acquirer.context(), waiter.keys.clone(), &waiter.options, true);
        Self {
            // Subscribe before the first request, so that the task misses no later release.
            subscription: acquirer.context().backend.subscribe(SubscribeTo::Grant(&claim)),
            acquirer,
            claim,
            ttl,
            requests: 0,
            replied_at: acquirer.clock().now(),
            is_stored: false,
            position_ttl: Duration::ZERO,
            was_granted: false,
            was_next: false,
            release_delay: None,
        }
    }

    /// Waits for a grant, or for a notification that calls for a poll now. One grant can serve
    /// `calls_per_grant` waiters.
    async fn notified(&mut self, task: &AcquireTask, calls_per_grant: usize) -> Notification {
        let notification = self.subscription.notified().await;
        self.was_next |= notification == Notification::Next;
        // A poll also lets the callers that have arrived since the last one use the next grant.
        if notification != Notification::Next
            || task.with_queue(|queue| queue.has_newer_than(self.replied_at, calls_per_grant))
        {
            return notification;
        }
        let (background, limit) = (self.acquirer.background(), self.replied_at.plus(NEXT_POLL_DELAY));
        let later = background.timeout_at(limit, self.subscription.notified()).await;
        later.unwrap_or(notification)
    }

    /// Releases the claim. The release completes even if the returned future is dropped. Returns
    /// `None` if there is nothing to release on the server (`is_stored` is false).
    fn release(&mut self) -> Option<RunToEnd<()>> {
        // Retry a failed release for as long as the claim could still be on the server. It can stay
        // in the wait queue for `position_ttl`, be granted the lock at the last moment, and then
        // hold it for `ttl`.
        let (acquirer, ttl) = (self.acquirer, self.ttl + self.position_ttl);
        let give_up = || release::give_up(acquirer.context(), acquirer.background(), self.claim.clone(), ttl);
        std::mem::take(&mut self.is_stored).then(give_up)
    }
}

impl Drop for TaskClaim<'_> {
    fn drop(&mut self) {
        drop(self.release());
    }
}

/// The series of requests that leads to one grant.
struct Acquisition<'a, 'b> {
    task: &'a AcquireTask,
    /// The first local waiter when this acquisition began. Even if this waiter leaves, its arrival
    /// time sets the claim's position in the backend's wait queue.
    waiter: Arc<Waiter>,
    claim: TaskClaim<'a>,
    attempt: Attempt<'a>,
    /// The backoff between polls while the lock is held.
    checks: JitteredBackoff,
    failures: JitteredBackoff,
    turn: Option<Turn<'a>>,
    ticket: &'b mut Option<Box<Ticket>>,
    reservation: Reservation,
    /// True once a grant was older than the call of the waiter that was to get it.
    had_stale_grant: bool,
}

impl<'a, 'b> Acquisition<'a, 'b> {
    fn new(task: &'a AcquireTask, waiter: Arc<Waiter>, ticket: &'b mut Option<Box<Ticket>>) -> Self {
        // Some waiters may be nested calls, so use `Caller::InBody` to keep sending requests during
        // a shutdown's grace period.
        let attempt = Attempt::new(&task.acquirer, Caller::InBody).after_refusal(waiter.busy_key.get().copied());
        Self {
            task,
            claim: TaskClaim::new(&task.acquirer, &waiter, waiter.options.lease.ttl),
            attempt,
            checks: JitteredBackoff::new(waiter.options.backoff.0, waiter.options.backoff.1),
            failures: JitteredBackoff::new(FAILURE_BACKOFF.0, FAILURE_BACKOFF.1),
            turn: None,
            ticket,
            reservation: Reservation::default(),
            had_stale_grant: false,
            waiter,
        }
    }

    /// Runs until a waiter gets the lock or all waiters have left. If a waiter in this process has
    /// just got the lock, `release_delay` is how long to wait for its release.
    async fn run(mut self, release_delay: Option<Duration>) -> TaskClaim<'a> {
        let options = &self.waiter.options;
        if let Some(delay) = release_delay.filter(|_| options.mode != LockMode::Shared)
            && self.task.acquirer.context().capabilities.acquires_with_release
        {
            let delay = if is_paced(options) { delay } else { SHORT_BODY };
            self.wait_before_retry(&NotGranted::Busy(None), delay).await;
        }
        self.queue_for_turn();
        while self.step().await.is_continue() {}
        self.claim
    }

    /// Sends one request, and waits until the next one is due.
    async fn step(&mut self) -> ControlFlow<()> {
        let task = self.task;
        if let Some(turn) = self.turn.as_ref().filter(|_| !self.claim.was_granted) {
            task.wait_for_expected_release(turn).await;
        }
        let waiting = task.with_queue(|queue| {
            let calls = queue.waiters().len() as u64;
            queue.first().map(|_| (calls, queue.take_awaited_release()))
        });
        let Some(calls) = waiting.map(|(calls, _needed_again)| calls) else {
            return Break(());
        };
        if self.reservation.end_if_over(task.now()) {
            self.replace_claim();
        }
        let permission = self
            .turn
            .as_ref()
            .map_or(Permission::Queue { calls_behind: 0 }, |turn| turn.check(calls));
        let check_delay = self.checks.next();
        let queue = match permission {
            Permission::Queue { .. } if self.is_too_late_to_queue() => None,
            Permission::Queue { calls_behind } => Some(self.queue_request(calls + calls_behind, check_delay)),
            Permission::TryOnce | Permission::Wait => {
                // Drop the claim, which gives up this task's place in the backend's wait queue. It
                // is another task's turn to poll this lock, and the old place would block that
                // task.
                self.replace_claim();
                None
            }
        };
        let Waiter { keys, options, .. } = &*self.waiter;
        // Sleep until it is this task's turn to poll, unless a waiter has timed out and needs its
        // error now.
        if permission == Permission::Wait && !task.has_overdue() {
            task.wait_for_change(options.backoff.1.max(CALLER_TIMEOUT)).await;
            if self.turn.as_ref().is_some_and(Turn::has_come) {
                // Subscribe afresh: each notification from before this turn would cause a poll.
                self.claim = TaskClaim::new(&task.acquirer, &self.waiter, self.claim.ttl);
            }
            return Continue(());
        }
        let now = task.now();
        // A waiter has timed out. If another task recently saw the lock held, report that conflict
        // to the timed-out waiters instead of sending a request.
        if permission == Permission::Wait
            && let Some(holder) = task.acquirer.waiters.turns.known_holder(keys, options.mode, now)
        {
            return task.refuse(&NotGranted::Busy(Some(holder)));
        }
        if self.claim.requests > 0
            && task.with_queue(|queue| queue.is_busy_at(now) && queue.waiters().all(|waiter| waiter.is_overdue()))
        {
            return task.refuse(&NotGranted::Busy(task.with_queue(|queue| queue.holder(now))));
        }
        // Update the labels in the lock's value to those of `receiver`, because the original waiter
        // may have left. Skip this if the claim holds a lock (`was_granted`, or a reservation):
        // Redis identifies the holder by that value, so it must not change.
        if !self.claim.was_granted
            && self.reservation.until.is_none()
            && let Some(receiver) = self.receiver()
        {
            let value = &mut self.claim.claim.value;
            value.function = receiver.options.site.function;
            value.long_hold = LongHold::label(&receiver.options.lease);
        }
        let not_granted = match self.request(queue).await {
            Ok(granted) => return self.admit(granted).await,
            Err(not_granted) => not_granted,
        };
        let waiter = &self.waiter;
        task.acquirer
            .report_open_tie(&waiter.keys, &waiter.options, &not_granted, &waiter.telemetry);
        task.refuse(&not_granted)?;
        if self.claim.is_stored && self.turn.as_ref().is_some_and(|turn| !turn.has_come()) {
            return Continue(());
        }
        let notification = self.wait_before_retry(&not_granted, check_delay).await;
        if let Some(granted) = queue
            .zip(notification)
            .and_then(|(queue, message)| self.granted_by(message, queue))
        {
            let issued_after = self.confirmed_release(granted.sent).await.unwrap_or(granted.sent);
            let granted = Granted {
                issued_after,
                ..granted
            };
            return self.grant_to_first(granted, Grant::ByMessage);
        }
        #[cfg(feature = "once")]
        if notification.is_some() {
            self.load_result().await;
        }
        if !self.claim.is_stored {
            self.replace_claim();
        } else if self.reservation.until.is_none() {
            // The next request may get the lock, so update `since`. Operators see it as the time of
            // acquisition.
            self.claim.claim.value.since = wall_time();
        }
        Continue(())
    }

    /// Returns true if the waiters would time out before they could use a new position in the
    /// server's wait queue. Under overload, that is so for each multi-key call when its turn comes.
    /// The abandoned positions of two processes would then keep blocking each other's next call.
    fn is_too_late_to_queue(&self) -> bool {
        let Some(turn) = self.turn.as_ref().filter(|_| !self.claim.is_stored) else {
            return false;
        };
        let usable_from = self.task.now().plus(turn.latency() * 2);
        let is_late = |waiter: &Arc<Waiter>| waiter.deadline() < usable_from;
        self.task.with_queue(|queue| queue.waiters().all(is_late))
    }

    fn replace_claim(&mut self) {
        if self.claim.requests > 0 {
            // Assign over the old claim instead of dropping it first. `TaskClaim::new` then
            // subscribes while the old claim is still subscribed, so no notification is missed.
            self.claim = TaskClaim::new(&self.task.acquirer, &self.waiter, self.claim.ttl);
        }
    }

    /// Returns how many fencing tokens a request reserves: one for the grant, and one for each
    /// later hand-off. Readers get no hand-offs, because they would overtake waiting writers.
    fn fences_per_grant(&self) -> u64 {
        let hands_off = self.task.acquirer.context().hand_off && self.waiter.options.mode != LockMode::Shared;
        if hands_off { FENCES_PER_GRANT } else { 1 }
    }

    fn queue_request(&self, calls: u64, check_delay: Duration) -> QueueRequest {
        let latency = self.task.acquirer.background().latency.get();
        QueueRequest {
            request_number: self.claim.requests + 1,
            fences: self.fences_per_grant(),
            calls,
            grant_ttl: self.claim.ttl.min(GRANT_TTL + latency * 4),
            position_ttl: check_delay + QUEUE_POSITION_GRACE + latency * 2,
            latency,
        }
    }

    async fn request(&mut self, queue: Option<QueueRequest>) -> Result<Granted, NotGranted> {
        let (task, sent) = (self.task, self.task.now());
        let delay = task.with_queue(|queue| queue.position_delay());
        let request = AcquireRequest {
            ttl: self.claim.ttl,
            waited: sent.since(self.waiter.arrived.plus(delay)),
            max_wait: self.waiter.options.wait.holder.unwrap_or_default(),
            queue,
        };
        self.claim.requests += 1;
        self.claim.position_ttl = queue.map_or(Duration::ZERO, |queue| queue.position_ttl);
        self.reservation.order().clone_into(&mut self.attempt.reserves);
        let reply = self
            .attempt
            .request(&self.claim.claim, &request, BootInstant::NEVER)
            .await;
        self.claim.is_stored = matches!(reply, Ok(_) | Err(NotGranted::Queued(_)));
        match &reply {
            Err(NotGranted::Busy(holder) | NotGranted::Queued(holder)) => {
                let now = task.now();
                self.claim.replied_at = sent;
                task.with_queue(|queue| queue.record_busy(holder.as_ref(), now));
                if let Some(busy) = self.attempt.busy_key.filter(|_| self.claim.is_stored) {
                    self.reservation
                        .record_refusal(&self.waiter.keys, busy, self.attempt.latency, now);
                }
                self.queue_for_turn();
            }
            Err(NotGranted::Failed(failure)) if failure.kind == BackendErrorKind::Split => {
                task.with_queue(WaitQueue::record_reply);
            }
            Err(NotGranted::Failed(failure)) => {
                task.with_queue(|queue| queue.record_missing_reply(sent, &failure.reason));
                // Give up the turn, so that the next task can poll. The outage may not affect that
                // task's keys.
                (self.turn, *self.ticket) = (None, None);
            }
            Ok(_) | Err(NotGranted::ShutDown) => {}
        }
        if let Some(turn) = &self.turn {
            let (latency, now) = (self.attempt.latency, task.now());
            match &reply {
                Ok(_) => {
                    let holder = stored_lock(&self.claim.claim, self.claim.ttl);
                    turn.record_grant(holder, is_paced(&self.waiter.options), latency, now);
                }
                Err(NotGranted::Busy(Some(holder)) | NotGranted::Queued(Some(holder))) => {
                    turn.record_refusal(holder.clone(), latency, now);
                }
                Err(_) => {}
            }
        }
        reply
    }

    /// Queues a multi-key call for its [`Turn`] to poll the key that blocks it. Only one task per
    /// process polls a key at a time.
    fn queue_for_turn(&mut self) {
        let (task, keys) = (self.task, &self.waiter.keys);
        let busy_key = self.attempt.busy_key.and_then(|index| keys.all().get(index));
        let name = busy_key
            .filter(|_| keys.are_several())
            .map(|key| turn_name(key, self.waiter.options.mode));
        self.ticket.take_if(|ticket| Some(&ticket.name) != name.as_ref());
        let Some(name) = name else {
            return;
        };
        if self.reservation.keeps_busy_key() {
            // Poll `key` without waiting for a turn. This call already holds another contended lock
            // as part of its reservation, so any delay here would also delay the waiters of that
            // lock.
            self.turn = None;
        } else if self.turn.as_ref().is_none_or(|turn| turn.name != name) {
            let turns = &task.acquirer.waiters.turns;
            self.turn = Some(turns.join(&name, self.waiter.arrived, &task.changed));
        }
    }

    /// Waits until the next request is due. The wait ends early on a notification, on a change in
    /// the wait queue, or when the holder's ttl or this call's reservation expires.
    async fn wait_before_retry(&mut self, not_granted: &NotGranted, check_delay: Duration) -> Option<Notification> {
        // A queued claim is notified, and cannot react to that while a poll is in flight. So leave
        // a few round trips between its polls, as far as `backoff` and its position's ttl allow.
        let spacing = (self.attempt.latency * 4).min(QUEUE_POSITION_GRACE / 2);
        let spacing = spacing.min(self.waiter.options.backoff.1) * u32::from(self.claim.is_stored);
        let (check_delay, failure_delay) = (check_delay.max(spacing), self.failures.next());
        let (delay, listens) = match not_granted {
            NotGranted::Busy(holder) | NotGranted::Queued(holder) => {
                let remaining = holder.as_ref().and_then(|holder| holder.remaining);
                // If a tied transaction blocks the lock, `grace` is the time until a warning about
                // it is due. Retry no later than that, because the warning is logged when a request
                // is refused.
                let grace = holder.as_ref().and_then(|holder| holder.tie.as_ref()?.grace_left());
                let check_delay = grace.map_or(check_delay, |left| check_delay.min(left));
                // Add 1 ms, because servers round the remaining ttl down.
                let delay = remaining.map_or(check_delay, |left| check_delay.min(left + Duration::from_millis(1)));
                (delay, true)
            }
            NotGranted::Failed(_) | NotGranted::ShutDown => (failure_delay, false),
        };
        let reserved_for = self.reservation.until.map(|until| until.since(self.task.now()));
        let delay = reserved_for.map_or(delay, |left| delay.min(left));
        // Operators see the number of waiting calls, so poll early to report more of them.
        let (clock, earliest) = (self.task.acquirer.clock(), self.task.now().plus(spacing));
        let more_calls = self
            .turn
            .as_ref()
            .and_then(Turn::more_calls)
            .map(|more_calls| async move {
                more_calls.notified().await;
                clock.sleep_until(earliest).await;
            });
        let calls_per_grant = self.fences_per_grant() as usize;
        tokio::select! {
            biased;
            notification = self.claim.notified(self.task, calls_per_grant), if listens => Some(notification),
            _ = self.task.wait_for_change(delay) => None,
            Some(()) = OptionFuture::from(more_calls) => None,
        }
    }

    /// Returns the grant in `message`, if it is for the latest `request` and still usable.
    fn granted_by(&self, message: Notification, request: QueueRequest) -> Option<Granted> {
        let Notification::Granted { fence, request_number } = message else {
            return None;
        };
        let (sent, now) = (self.claim.replied_at, self.task.now());
        // A grant for an older request may have expired, so ignore it. Also ignore a grant with
        // less than half of its ttl left, because the first renewal needs that time.
        (request_number == request.request_number && now < sent.plus(request.grant_ttl / 2)).then_some(Granted {
            fences: Fences {
                first: fence,
                count: request.fences,
            },
            free_permits: 0,
            sent,
            issued_after: sent,
            follows_other_process: self.claim.was_next,
            ttl: request.grant_ttl,
            granted_at: now,
        })
    }

    /// Returns when a caller of this process began to release the lock, if that was after `since`
    /// and the server confirms that the caller still held it. The server cannot have passed the
    /// lock to this task before then.
    async fn confirmed_release(&mut self, since: BootInstant) -> Option<BootInstant> {
        let release = self.task.with_queue(|queue| queue.last_release.take());
        let (began, confirmed) = release.filter(|(began, _)| *began > since)?;
        // If that release caused the grant, its reply is about to arrive. Wait no longer than
        // another request for the lock would take.
        let limit = self.task.now().plus(self.attempt.latency.min(CALLER_TIMEOUT));
        let background = self.task.acquirer.background();
        background
            .timeout_at(limit, confirmed.cancelled())
            .await
            .ok()
            .map(|()| began)
    }

    /// Reads the cached result, so that waiting `once` calls can return without the lock.
    #[cfg(feature = "once")]
    async fn load_result(&mut self) {
        let (task, context) = (self.task, self.task.acquirer.context());
        // Skip the read if no waiter uses `once` (`awaits_result`). Also skip it if a waiter has
        // timed out: that waiter only waits for one more reply, so the next request must be the
        // acquire. If the acquire is refused, the waiter reads the cached result itself.
        if !task.any(|waiter| waiter.options.awaits_result) || task.has_overdue() {
            return;
        }
        let read = context.result_waiters.begin_read();
        let Some(results) = &context.capabilities.results else {
            return;
        };
        // Ignore a failed read: the first waiter reads the result again once it holds the lock.
        let Ok(Some(record)) = results.load(&task.name, crate::backend::REPLY_TIMEOUT).await else {
            return;
        };
        if task.any(|waiter| !waiter.options.awaits_result) {
            // Publish the result but keep the claim, because a waiter without `once` still needs
            // the lock.
            return context.result_waiters.publish(&task.name, read, &record);
        }
        // The claim may hold the lock by now. Release before publishing, or the `once` calls could
        // return while the lock is still held.
        if let Some(release) = self.claim.release() {
            release.await;
        }
        context.result_waiters.publish(&task.name, read, &record);
        task.wait_for_change(CALLER_TIMEOUT).await;
    }
}

/// Describes the lock as the server stores it while `claim` holds it.
fn stored_lock(claim: &Claim, remaining: Duration) -> StoredLock {
    StoredLock {
        value: claim.value.text(),
        remaining: Some(remaining),
        key_index: 0,
        tie: None,
    }
}
