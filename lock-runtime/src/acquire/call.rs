//! The state of one acquire call, and the steps of the loop in [`Acquirer::acquire`].

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::acquirer::Acquirer;
use super::contended_keys::ContendedKeys;
use super::deadlock::Cycle;
use super::grant::{Grant, MAX_FENCES, Timing};
use super::own_releases::OwnReleases;
use super::polls::{MAX_POLL_INTERVAL, Polls};
use super::position::Position;
use super::queue::{CallId, LastReply, QueueName};
use super::request::Request;
use super::time_limits::{AfterFailure, TimeLimits};
use super::wait_queues::Queues;
use super::waiter::Waiter;
use super::waiter_claim::WaiterClaim;
use crate::backend::{
    AcquireRequest, Acquired, BackendError, BackendErrorKind, BackendResult, BoxFuture, Claim, Notification,
    POSITION_TTL, QueueRequest, REPLY_GRACE, Refusal, SubscribeTo, WaitsFor,
};
use crate::background::clock::BootInstant;
use crate::context::outage_log::FailingAcquire;
use crate::duration::whole_millis;
use crate::error::{ConflictCause, LockError};
use crate::hold::nesting;
use crate::holder::StoredLock;
use crate::key::Keys;
use crate::lease::handle::LeaseHandle;
use crate::lease::release;
use crate::options::{LockMode, ResolvedOptions, Role};
use crate::telemetry::Telemetry;

/// A waiter that times out reuses its queue's last refusal as its error, up to this age.
const MAX_REFUSAL_AGE: Duration = Duration::from_secs(1);
/// The maximum size of a cached result that each call fetches for itself. Concurrent calls share
/// one fetch of a larger result.
const SMALL_RESULT_LEN: usize = 4_096;

/// One call that wants a lease. Dropping it removes it from its queue, and releases its claim.
///
/// What other calls, releases and the shutdown need to see of it is in its [`Waiter`].
pub(super) struct AcquireCall<'a> {
    acquirer: &'a Arc<Acquirer>,
    keys: &'a Keys,
    options: &'a ResolvedOptions,
    telemetry: Telemetry,
    /// Identifies the call's [`Waiter`].
    id: CallId,
    /// Notified when the waiter has changed.
    changed: Arc<Notify>,
    /// Cancelled when the waiter is removed, which stops the request in flight.
    cancelled: CancellationToken,
    limits: TimeLimits,
    /// When the call sends its next request, if it is the one that polls the server.
    next_request: BootInstant,
    polls: Polls,
    /// `Some` if the call's last request asked for a position in the server's wait queue.
    position: Option<Box<Position>>,
    contended: ContendedKeys,
    own_releases: OwnReleases,
    /// Counts the call in the outage log while its requests fail.
    outage: FailingAcquire,
    long_wait: Option<BoxFuture<'a, Cycle>>,
}

pub(super) enum Reply {
    Granted(Box<Grant>),
    Cached(Arc<str>),
    Refused(Refusal, Timing),
    Failed(BackendError, Timing),
}

/// What a waiting call sees of its waiter and its queue.
struct Status {
    handed_off: Option<Box<Grant>>,
    is_woken: bool,
    /// True if no other call polls the server for this one.
    polls: bool,
    /// `None` if the call is in no queue.
    last_reply: Option<LastReply>,
}

/// How the start of a request has turned out.
enum Start {
    /// A hand-off has made the request unnecessary.
    HandedOff(Box<Grant>),
    Send(Outgoing),
}

/// What a request takes from the call's waiter and queue.
struct Outgoing {
    claim: Claim,
    waited: Duration,
    /// The length of the local queue, if the request asks for a position.
    calls: Option<u64>,
    was_woken: bool,
}

impl<'a> AcquireCall<'a> {
    pub(super) fn begin(
        acquirer: &'a Arc<Acquirer>,
        keys: &'a Keys,
        options: &'a ResolvedOptions,
    ) -> Result<Self, LockError> {
        let started = acquirer.clock().now();
        let mut call = Self {
            acquirer,
            keys,
            options,
            telemetry: Telemetry::capture(acquirer.context().redact_keys),
            id: 0,
            changed: Arc::default(),
            cancelled: CancellationToken::new(),
            limits: TimeLimits::new(options.wait, started),
            next_request: started,
            polls: Polls::new(),
            position: None,
            contended: ContendedKeys::default(),
            own_releases: OwnReleases::default(),
            outage: FailingAcquire::default(),
            long_wait: None,
        };
        call.arrive(started)?;
        Ok(call)
    }

    /// Registers the call as the newest waiter, with a new claim.
    fn arrive(&mut self, now: BootInstant) -> Result<(), LockError> {
        let context = self.acquirer.context();
        let waiter = Box::new(Waiter {
            claim: WaiterClaim::new(self.new_claim()),
            options: *self.options,
            arrived: now,
            entry: None,
            has_skipped_queue: false,
            is_woken: false,
            changed: Arc::clone(&self.changed),
            _cancels_request: self.cancelled.clone().drop_guard(),
            _delays_shutdown: context.tasks.token(),
        });
        self.own_releases = OwnReleases::of(&self.acquirer.active_leases, self.keys);
        self.id = self.acquirer.queues.with(|queues| queues.insert(waiter));
        // Check this after the insert, so that a shutdown that begins now cannot miss the call.
        if context.is_closed_to(self.options.caller) {
            return Err(self.shut_down());
        }
        Ok(())
    }

    /// Waits until the call should send a request. Returns a grant instead if a hand-off or a
    /// notification delivers the lock first.
    pub(super) async fn wait_until_due(&mut self) -> Result<Option<Box<Grant>>, LockError> {
        loop {
            let (now, status) = (self.now(), self.status()?);
            if status.handed_off.is_some() {
                return Ok(status.handed_off);
            }
            match status.last_reply {
                Some(LastReply::Failing { since }) => self.limits.join_outage(since),
                Some(_) => self.limits.end_outage(),
                None => {}
            }
            let mut due = if status.polls {
                self.next_poll(status.last_reply.as_ref())
            } else {
                // The call that polls reports the queue's outage.
                self.outage = FailingAcquire::default();
                self.next_outage_check(status.last_reply.as_ref(), now)
            };
            if status.is_woken || (status.polls && now >= due) {
                return Ok(None);
            }
            if let Some(last_reply) = status.last_reply
                && !(status.polls && self.limits.waits_for_own_release())
            {
                if now >= self.limits.deadline {
                    // Without a recent conflict, the call makes a last attempt.
                    return self.recent_conflict(last_reply).map_or(Ok(None), Err);
                }
                due = due.min(self.limits.deadline);
            }
            if now >= due {
                return Ok(None);
            }
            let notification = self.sleep_until(due).await.map_err(|cycle| self.deadlock(cycle))?;
            let overslept = self.now().since(due);
            if overslept > REPLY_GRACE {
                self.limits.exclude(overslept);
            }
            if let Some(notification) = notification {
                return Ok(self.read_notification(notification));
            }
        }
    }

    fn status(&self) -> Result<Status, LockError> {
        self.with(|queues| {
            let (waiter, queue) = queues.get_mut(self.id)?;
            Some(Status {
                handed_off: waiter.claim.take_hand_off(),
                is_woken: waiter.is_woken,
                polls: queue.is_none_or(|queue| queue.first() == Some(self.id)) || waiter.claim.is_stored(),
                last_reply: queue.map(|queue| queue.last_reply.clone()),
            })
        })
    }

    /// Returns when a waiter that polls sends its next request.
    fn next_poll(&self, last_reply: Option<&LastReply>) -> BootInstant {
        match last_reply {
            Some(LastReply::Granted { quiet_until, .. }) => self.next_request.max(*quiet_until),
            _ => self.next_request,
        }
    }

    /// Returns when a waiter that does not poll sends a request of its own, to detect an outage.
    fn next_outage_check(&self, last_reply: Option<&LastReply>, now: BootInstant) -> BootInstant {
        if self.options.is_in_process {
            return BootInstant::NEVER;
        }
        if let Some(deadline) = self.limits.passive_deadline(now) {
            return deadline.max(self.next_request);
        }
        // This call cannot rely on the first waiter to detect an outage: that waiter may have a
        // longer timeout, or be cancelled. So send a request if the next reply is overdue.
        let heard = match last_reply {
            Some(LastReply::Refused(_, timing)) => timing.replied,
            Some(LastReply::Granted { quiet_until, .. }) => *quiet_until,
            _ => self.limits.started,
        };
        let poll_interval = if self.acquirer.queues.has_positions {
            MAX_POLL_INTERVAL
        } else {
            self.options.backoff.1
        };
        heard.max(self.next_request).plus(poll_interval + self.reply_grace())
    }

    /// Sleeps until `due`, until the call's state changes, or until a notification arrives.
    async fn sleep_until(&mut self, due: BootInstant) -> Result<Option<Notification>, Cycle> {
        if self.long_wait.is_none() {
            self.long_wait = self
                .acquirer
                .watch_wait(self.keys, self.options, self.limits.started, self.id);
        }
        let notified = async {
            match &mut self.position {
                Some(position) => position.subscription.notified().await,
                None => pending().await,
            }
        };
        // All branches are cancel safe.
        let event = async {
            tokio::select! {
                biased;
                notification = notified => Ok(Some(notification)),
                () = self.changed.notified() => Ok(None),
                Some(cycle) = OptionFuture::from(self.long_wait.as_mut()) => Err(cycle),
            }
        };
        self.acquirer
            .background()
            .timeout_at(due, event)
            .await
            .unwrap_or(Ok(None))
    }

    /// Returns the grant in `notification`, or `None` if the call must send a request.
    fn read_notification(&self, notification: Notification) -> Option<Box<Grant>> {
        // If there is room for one reader, there is room for all.
        if self.options.mode == LockMode::Shared {
            self.acquirer.queues.with(|queues| queues.wake_all(self.id));
        }
        let position = self.position.as_ref()?;
        position
            .grant(notification, self.now(), &self.options.lease)
            .map(Box::new)
    }

    /// Returns a conflict if another call held the lock recently, while this call was waiting.
    fn recent_conflict(&self, last_reply: LastReply) -> Option<LockError> {
        let (holder, timing) = match last_reply {
            LastReply::Refused(holder, timing) => (holder, timing),
            LastReply::Granted {
                holder, at, deadline, ..
            } => {
                let holder = StoredLock {
                    value: holder.text(),
                    ..StoredLock::unknown(Some(deadline.since(at)))
                };
                (holder, Timing { sent: at, replied: at })
            }
            LastReply::None | LastReply::Failing { .. } => return None,
        };
        let age = self.now().since(timing.replied);
        if timing.sent < self.limits.started || age > MAX_REFUSAL_AGE {
            return None;
        }
        Some(self.conflict(Some(StoredLock {
            remaining: holder.remaining.map(|left| left.saturating_sub(age)),
            key_index: self.queue_key()?,
            ..holder
        })))
    }

    /// Sends one acquire request.
    pub(super) async fn request(&mut self) -> Result<Reply, LockError> {
        let (acquirer, sent) = (self.acquirer, self.now());
        self.own_releases.begin_request(&acquirer.active_leases);
        let outgoing = match self.start_request(sent)? {
            Start::HandedOff(grant) => return Ok(Reply::Granted(grant)),
            Start::Send(outgoing) => outgoing,
        };
        self.position = outgoing
            .calls
            .map(|calls| self.next_position(&outgoing.claim, calls, sent));
        let request = Request {
            call: self.id,
            claim: outgoing.claim.clone(),
            acquire: AcquireRequest {
                ttl: self.options.lease.ttl,
                waited: outgoing.waited,
                max_wait: self.options.wait.holder.unwrap_or_default(),
                max_result_len: self.options.accepts_result.then_some(SMALL_RESULT_LEN),
                is_job: self.options.lease.role == Role::Job,
                queue: self.position.as_ref().map(|position| position.request),
            },
            contended: self.contended.keys.clone(),
            timeout: self.limits.reply_timeout(sent, self.reply_grace()),
            cancelled: self.cancelled.clone(),
        };
        let reply = acquirer.send(self.keys, request).await;
        self.with(|queues| {
            let waiter = queues.waiters.get_mut(&self.id)?;
            // A wake-up that came after the request began needs another request.
            if outgoing.was_woken {
                waiter.is_woken = false;
            }
            Some(())
        })?;
        let (reply, replied) = reply.ok_or_else(|| self.interrupted())?;
        self.read_reply(outgoing.claim, reply, Timing { sent, replied })
    }

    /// The first waiter of a local queue also asks for a position in the server's queue, unless the
    /// lock is probably free.
    fn start_request(&self, now: BootInstant) -> Result<Start, LockError> {
        self.with(|queues| {
            let (waiter, queue) = queues.get_mut(self.id)?;
            let is_first = queue.is_some_and(|queue| queue.first() == Some(self.id));
            let (is_contended, calls) = match queue {
                Some(queue) => (!matches!(queue.last_reply, LastReply::None), queue.places.len() as u64),
                None => (false, 0),
            };
            if let Some(grant) = waiter.claim.take_hand_off() {
                return Some(Start::HandedOff(grant));
            }
            let wants_position = is_contended && (is_first || waiter.claim.is_stored());
            if is_contended {
                waiter.claim.mark_contended();
            }
            Some(Start::Send(Outgoing {
                claim: waiter.claim.begin_request(),
                waited: if is_contended {
                    waiter.waited(now)
                } else {
                    Duration::ZERO
                },
                calls: wants_position.then_some(calls),
                was_woken: waiter.is_woken,
            }))
        })
    }

    /// Builds the request for a position on the server. `calls` is the length of the local queue.
    fn next_position(&mut self, claim: &Claim, calls: u64, now: BootInstant) -> Box<Position> {
        let (context, lease) = (self.acquirer.context(), &self.options.lease);
        // Round to whole seconds to keep the value stable: PostgreSQL rewrites the waiter's row
        // whenever the value changes.
        let position_ttl = POSITION_TTL + Duration::from_secs((self.latency() * 2).as_secs());
        // Only the call's own request checks its other keys, and looks for a cached result.
        let must_ask = self.keys.are_several() || self.options.accepts_result;
        let may_hand_off = !must_ask && claim.is_plain() && context.hand_off;
        // A direct grant has a short ttl, so it needs a renewal. `hand_off(false)` rules that out.
        let may_be_granted = !must_ask && lease.renew_every.is_some() && context.hand_off;
        let waits_for = self.contended.waits_for(self.keys);
        // A call that reserves free keys must show that it is alive.
        let reserves = self.keys.are_several() && waits_for == WaitsFor::All;
        let may_sleep = !reserves && self.acquirer.queues.with(|queues| queues.all_are_patient(self.id));
        let to = match self.queue_key() {
            Some(index) if !self.acquirer.queues.has_positions => SubscribeTo::Release(self.keys.all()[index].name()),
            _ => SubscribeTo::Grant(claim),
        };
        // Subscribe before the request, so that the call misses no later release.
        let subscription = context.backend.subscribe(to);
        let request = QueueRequest {
            request_number: self.position.as_ref().map_or(1, |last| last.request.request_number + 1),
            fences: if may_hand_off { calls.min(MAX_FENCES) } else { 1 },
            calls,
            grant_ttl: if may_be_granted {
                lease.ttl.min(position_ttl)
            } else {
                Duration::ZERO
            },
            position_ttl,
            arrival: self.contended.arrival.filter(|_| self.keys.are_several()),
            sleep: if may_sleep {
                self.polls.sleep(self.options, now, subscription.coverage())
            } else {
                Duration::ZERO
            },
            waits_for,
            only_looks: false,
        };
        Box::new(Position {
            subscription,
            claim: claim.clone(),
            request,
            sent: now,
        })
    }

    fn read_reply(&mut self, claim: Claim, reply: BackendResult<Acquired>, timing: Timing) -> Result<Reply, LockError> {
        let (acquirer, key) = (self.acquirer, self.keys.first());
        acquirer.breaker.record_reply(&reply, timing);
        self.outage
            .record(acquirer.context(), key, &reply, timing.sent, timing.replied);
        Ok(match reply {
            Ok(Acquired::Granted { fences, free_permits }) => {
                let mut grant = Grant::new(claim, fences, self.options.lease.ttl, timing, &self.options.lease);
                grant.room = match self.options.mode {
                    LockMode::Shared => usize::MAX,
                    LockMode::Exclusive | LockMode::Permits(_) => free_permits as usize,
                };
                Reply::Granted(Box::new(grant))
            }
            Ok(Acquired::Cached(record)) => {
                acquirer.queues.with(|queues| queues.wake_all(self.id));
                Reply::Cached(record.ok_or_else(|| self.interrupted())?)
            }
            Ok(Acquired::Refused(refusal)) => Reply::Refused(refusal, timing),
            Err(failure) => Reply::Failed(failure, timing),
        })
    }

    /// Turns a grant into a lease. Returns `None` if it has come too late to be used. The call must
    /// then request the lock again.
    pub(super) fn start_lease(&mut self, grant: Grant) -> Result<Option<LeaseHandle>, LockError> {
        let now = self.now();
        if !grant.is_usable(now, &self.options.lease) {
            self.start_over(now)?;
            let next = self.limits.after_late_grant(grant.timing(), now);
            self.retry_or_return(next, self.late_grant())?;
            return Ok(None);
        }
        let granted = LastReply::Granted {
            holder: grant.lease.claim.value.clone(),
            at: now,
            deadline: grant.lease.deadline,
            quiet_until: grant.quiet_until(),
        };
        // The waiter makes a shutdown wait, so keep it until the lease does that.
        let (place, _waiter) = self.with(|queues| {
            queues.record(self.id, granted, grant.room);
            Some((queues.waiters.get(&self.id)?.place_to_leave(), queues.remove(self.id)?))
        })?;
        let mut lease = grant.lease;
        lease.place = place.filter(|_| lease.claim.is_contended).unwrap_or(BootInstant::NEVER);
        lease.granted_at = now;
        lease.next_renewal = lease.next_renewal.max(now);
        let leases = &self.acquirer.active_leases;
        let handle = LeaseHandle::start(leases, lease, self.options, &self.telemetry, self.limits.started);
        handle.map(Some).ok_or_else(|| self.shut_down())
    }

    /// Releases the claim, and moves to the back of the queue. Otherwise a caller that always
    /// misses its grant would starve the other waiters.
    fn start_over(&mut self, now: BootInstant) -> Result<(), LockError> {
        self.leave();
        self.cancelled = CancellationToken::new();
        self.position = None;
        self.contended = ContendedKeys::default();
        self.arrive(now)
    }

    /// Handles a refusal: joins the queue of the held key, or returns a conflict if the wait is
    /// over.
    pub(super) fn wait_or_give_up(&mut self, refusal: &Refusal, timing: Timing) -> Result<(), LockError> {
        self.limits.record_refusal();
        self.contended.record(refusal, timing.latency(), timing.replied);
        if let Some(position) = &mut self.position {
            position.record_refusal(refusal, &mut self.polls);
        }
        // A call that waits for all keys stays in the same local queue while its key is held.
        let (queue_key, waits_for) = (self.queue_key(), self.contended.waits_for(self.keys));
        let awaited = match waits_for {
            WaitsFor::Key(index) => Some(index),
            WaitsFor::All | WaitsFor::Nothing => queue_key,
        };
        let on_awaited = refusal.holders.iter().find(|holder| Some(holder.key_index) == awaited);
        let holder = on_awaited.or(refusal.holders.first()).cloned();
        let holder = holder.unwrap_or_else(|| StoredLock::unknown(None));
        let is_first = self.wait_behind(&holder, timing)?;
        if !is_first {
            self.position = None;
        }
        let has_position = self.position.is_some() && self.acquirer.queues.has_positions;
        if !has_position {
            self.replace_claim()?;
        }
        self.next_request = timing.replied;
        if timing.replied >= self.limits.deadline {
            return self.after_last_refusal(refusal, holder, timing);
        }
        // A call that does not wait in the right queues yet asks again at once, if it is first.
        let position = self.position.as_ref().filter(|position| {
            Some(holder.key_index) == queue_key && (!has_position || position.request.waits_for == waits_for)
        });
        if let Some(position) = position {
            // Another call may have joined the queue since the request.
            let may_sleep = self.acquirer.queues.with(|queues| queues.all_are_patient(self.id));
            let sleep = if may_sleep {
                position.request.sleep
            } else {
                Duration::ZERO
            };
            let position = has_position.then(|| (position.subscription.coverage(), sleep));
            let delay = self.polls.delay(self.options, &holder, refusal.turns, timing, position);
            self.next_request = timing.replied.plus(delay).min(self.contended.reserves_until());
        }
        Ok(())
    }

    /// Records a refusal, and moves a call that waits to the queue of the held key. Returns true if
    /// the call is first there.
    fn wait_behind(&self, holder: &StoredLock, timing: Timing) -> Result<bool, LockError> {
        let key = self.keys.all().get(holder.key_index).unwrap_or(self.keys.first());
        let context = self.acquirer.context();
        context.report_refusal(timing.replied, key, holder, self.options, &self.telemetry);
        self.with(|queues| {
            if self.options.wait.holder.is_some() {
                queues.move_with_followers(self.id, &QueueName::new(key, self.options));
            }
            queues.record(self.id, LastReply::Refused(holder.clone(), timing), 0);
            Some(
                queues
                    .queue_of(self.id)
                    .is_some_and(|queue| queue.first() == Some(self.id)),
            )
        })
    }

    /// Returns the conflict, unless the call may have met a release of its own manager.
    fn after_last_refusal(&mut self, refusal: &Refusal, holder: StoredLock, timing: Timing) -> Result<(), LockError> {
        if !self.own_releases.may_explain(refusal, &self.acquirer.active_leases) {
            return Err(self.conflict(Some(holder)));
        }
        let reason = "the server has not confirmed this process's earlier release of the lock; try again shortly";
        let is_new = self.own_releases.is_newer_than(timing.sent.minus(self.reply_grace()));
        match self.limits.after_own_release(timing, self.reply_grace()) {
            AfterFailure::ReturnConflict => Err(self.conflict(Some(holder))),
            AfterFailure::ReturnFailure if is_new => Err(self.conflict(Some(holder))),
            next => self.retry_or_return(next, BackendError::transient(reason)),
        }
    }

    /// Schedules the next request after a failure, or returns the error.
    pub(super) fn retry_or_give_up(&mut self, failure: BackendError, timing: Timing) -> Result<(), LockError> {
        let since = self.limits.outage_start(timing.sent);
        // After a permanent error, wake all waiters, so that each gets the error from its own
        // request.
        let room = if failure.kind.is_final() { usize::MAX } else { 0 };
        self.with(|queues| {
            // A Redlock split vote is not an outage, because the servers have replied.
            if failure.kind != BackendErrorKind::Split {
                queues.record(self.id, LastReply::Failing { since }, room);
            }
            // Leave the queue, because the failure may be about another of the call's keys.
            if self.keys.are_several() {
                queues.leave_queue(self.id);
            }
            Some(())
        })?;
        self.position = None;
        self.replace_claim()?;
        let next = self.limits.after_failure(failure.kind, timing, self.now());
        self.retry_or_return(next, failure)
    }

    fn retry_or_return(&mut self, next: AfterFailure, failure: BackendError) -> Result<(), LockError> {
        self.next_request = match next {
            AfterFailure::RetryAt(time) => time,
            AfterFailure::ReturnConflict => return Err(self.conflict(None)),
            AfterFailure::ReturnFailure => return Err(failure.into_lock_error(self.keys.first())),
        };
        Ok(())
    }

    fn replace_claim(&self) -> Result<(), LockError> {
        let new = self.new_claim();
        let stored = self.with(|queues| Some(queues.waiters.get_mut(&self.id)?.claim.replace(new)))?;
        if let Some(claim) = stored {
            release::give_up(&self.acquirer.active_leases, claim, self.options.lease.ttl);
        }
        Ok(())
    }

    fn new_claim(&self) -> Claim {
        self.acquirer.context().new_claim(self.keys.clone(), self.options)
    }

    fn leave(&self) {
        if let Some(waiter) = self
            .acquirer
            .queues
            .with(|queues| queues.give_up(self.id, self.acquirer.clock()))
        {
            self.acquirer.give_up(&waiter);
        }
    }

    /// Like `WaitQueues::with`. `change` returns `None` if a shutdown has removed the call.
    fn with<T>(&self, change: impl FnOnce(&mut Queues) -> Option<T>) -> Result<T, LockError> {
        self.acquirer.queues.with(change).ok_or_else(|| self.shut_down())
    }

    fn queue_key(&self) -> Option<usize> {
        self.acquirer.queue_key(self.id)
    }

    fn now(&self) -> BootInstant {
        self.acquirer.clock().now()
    }

    fn latency(&self) -> Duration {
        self.acquirer.background().latency.get()
    }

    /// Returns how long a healthy server may take to reply, allowing for several round trips.
    fn reply_grace(&self) -> Duration {
        REPLY_GRACE.max(self.latency() * 4)
    }

    fn conflict(&self, holder: Option<StoredLock>) -> LockError {
        // A call that does not wait reports a wait of zero, not the duration of its request.
        let waited = self.options.wait.holder.map(|_| self.now().since(self.limits.started));
        let cause = ConflictCause {
            wanted_permit: self.options.wants_permit,
            held: nesting::surrounding()
                .iter()
                .rev()
                .flat_map(|lease| lease.keys())
                .cloned()
                .collect(),
            is_own_guard: holder
                .as_ref()
                .is_some_and(|holder| self.acquirer.context().has_guard(holder)),
            is_deadlock: false,
        };
        LockError::held_by(self.keys, waited.unwrap_or_default(), holder, cause)
    }

    fn deadlock(&self, Cycle { held, wanted }: Cycle) -> LockError {
        let cause = ConflictCause {
            held: vec![held],
            is_deadlock: true,
            ..ConflictCause::default()
        };
        LockError::held_by(&wanted.into(), self.now().since(self.limits.started), None, cause)
    }

    fn shut_down(&self) -> LockError {
        let key = Some(self.keys.first().clone());
        LockError::ShutDown { key }
    }

    fn interrupted(&self) -> LockError {
        let reason = "the lock manager's background task has stopped, because it panicked or its Tokio runtime was \
            shut down";
        LockError::backend(Some(self.keys.first().clone()), reason, None)
    }

    fn late_grant(&self) -> BackendError {
        let ttl = whole_millis(self.options.lease.ttl);
        BackendError::unknown(format!(
            "acquiring the lock took so long that too little of its {ttl:?} ttl was left; increase `ttl`, or check \
             for a slow connection or a blocked thread"
        ))
    }
}

impl Drop for AcquireCall<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}
