//! The state of one acquire call, and the steps of the loop in [`Acquirer::acquire`].

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Acquirer;
use super::hand_off::{HAND_OFF_PERIOD, MAX_FENCES};
use super::multi_key::ContendedKeys;
use super::request::{Grant, Request, Timing};
use super::wait_queues::{CallId, LastReply, QueueName, Queues, RequestState, Waiter};
use crate::backend::{
    AcquireRequest, Acquired, BackendError, BackendErrorKind, Claim, Fences, Notification, POSITION_TTL, QueueRequest,
    REPLY_GRACE, REPLY_TIMEOUT, Refusal, SubscribeTo, Subscription,
};
use crate::background::backoff::JitteredBackoff;
use crate::background::clock::BootInstant;
use crate::context::outage_log::FailingAcquire;
use crate::duration::whole_millis;
use crate::error::LockError;
use crate::holder::StoredLock;
use crate::key::Keys;
use crate::lease::handle::LeaseHandle;
use crate::lease::release;
use crate::options::{LockMode, ResolvedOptions};
use crate::telemetry::Telemetry;

/// How long a non-waiting call retries failed requests. Such a call must return within 5 s.
const RETRY_PERIOD: Duration = REPLY_TIMEOUT.saturating_sub(REPLY_GRACE);
const FAILURE_BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));
/// The longest poll interval of a waiter that is in the server's wait queue.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A waiter that times out reuses its queue's last refusal as its error, up to this age.
const MAX_REFUSAL_AGE: Duration = Duration::from_secs(1);
/// A lease needs this much time left for its first renewal, or a tenth of the ttl if that is less.
/// This is the longest round trip that the library is designed for.
const MAX_RENEWAL_MARGIN: Duration = Duration::from_millis(250);
/// The maximum size of a cached result that each call fetches for itself. Concurrent calls share
/// one fetch of a larger result.
const SMALL_RESULT_LEN: usize = 4_096;

pub(super) enum Reply {
    Granted(Box<Grant>),
    Cached(Arc<str>),
    Refused(Refusal, Timing),
    Failed(BackendError, Timing),
}

/// Dropping a call removes it from its queue, and releases its claim.
pub(super) struct Call<'a> {
    acquirer: &'a Arc<Acquirer>,
    keys: &'a Keys,
    options: &'a ResolvedOptions,
    telemetry: Telemetry,
    id: CallId,
    changed: Arc<Notify>,
    cancelled: CancellationToken,
    started: BootInstant,
    /// When the call stops waiting for a holder.
    deadline: BootInstant,
    /// When the call sends its next request, if it is the one that polls the server.
    next_request: BootInstant,
    polls: JitteredBackoff,
    /// `Some` if the call's last request asked for a position in the server's wait queue.
    position: Option<Box<Position>>,
    contended: ContendedKeys,
    /// This manager's releases of the same keys that were in flight when the call began.
    earlier_releases: Vec<CancellationToken>,
    /// When the current series of failed requests began.
    failing_since: Option<BootInstant>,
    failures: JitteredBackoff,
    outage: FailingAcquire,
    was_refused: bool,
}

/// The last request for a position in the server's wait queue, and the subscription to its
/// notifications.
struct Position {
    claim: Claim,
    request: QueueRequest,
    sent: BootInstant,
    subscription: Box<dyn Subscription>,
}

impl<'a> Call<'a> {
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
            started,
            deadline: started.plus(options.wait.holder.unwrap_or_default()),
            next_request: started,
            polls: JitteredBackoff::new(options.backoff.0, options.backoff.1),
            position: None,
            contended: ContendedKeys::default(),
            earlier_releases: Vec::new(),
            failing_since: None,
            failures: JitteredBackoff::new(FAILURE_BACKOFF.0, FAILURE_BACKOFF.1),
            outage: FailingAcquire::default(),
            was_refused: false,
        };
        call.arrive(started)?;
        Ok(call)
    }

    /// Registers the call as the newest waiter, with a new claim.
    fn arrive(&mut self, now: BootInstant) -> Result<(), LockError> {
        let context = self.acquirer.context();
        let waiter = Box::new(Waiter {
            claim: context.new_claim(self.keys.clone(), self.options),
            options: *self.options,
            arrived: now,
            queue: None,
            is_stored: false,
            as_successor: None,
            request: RequestState::None,
            is_woken: false,
            handed_off: None,
            changed: Arc::clone(&self.changed),
            _guards: (self.cancelled.clone().drop_guard(), context.tasks.token()),
        });
        self.earlier_releases = self.acquirer.active_leases.releases.of(self.keys);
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
            let (now, id) = (self.now(), self.id);
            let (handed_off, is_woken, polls, last_reply) = self.with(|queues| {
                let last_reply = queues.queue_of(id).map(|queue| queue.last_reply.clone());
                let is_first = queues.is_first(id);
                let waiter = queues.waiters.get_mut(&id)?;
                let polls = is_first || last_reply.is_none() || waiter.is_stored;
                Some((waiter.handed_off.take(), waiter.is_woken, polls, last_reply))
            })?;
            if handed_off.is_some() {
                return Ok(handed_off);
            }
            let mut due = self.next_request;
            match &last_reply {
                // Use the later start of the outage. The call's own `failing_since` excludes the
                // time during which its future was not polled.
                Some(LastReply::Failing { since }) => {
                    self.failing_since = Some(self.failing_since.unwrap_or(self.started).max(*since));
                }
                Some(LastReply::Granted { quiet_until }) => (due, self.failing_since) = (due.max(*quiet_until), None),
                Some(_) => self.failing_since = None,
                None => {}
            }
            if !polls {
                (due, self.outage) = (self.next_look(last_reply.as_ref(), now), FailingAcquire::default());
            }
            if is_woken || (polls && now >= due) {
                return Ok(None);
            }
            if let Some(last_reply) = last_reply {
                if now >= self.deadline {
                    return self.recent_conflict(last_reply).map_or(Ok(None), Err);
                }
                due = due.min(self.deadline);
            }
            if now >= due {
                return Ok(None);
            }
            let notification = self.sleep_until(due).await;
            let overslept = self.now().since(due);
            if overslept > REPLY_GRACE {
                self.failing_since = self.failing_since.map(|since| since.plus(overslept));
            }
            if let Some(notification) = notification {
                return Ok(self.read_notification(notification));
            }
        }
    }

    /// Returns the time at which a waiter that does not poll sends a request of its own, to detect
    /// an outage.
    fn next_look(&self, last_reply: Option<&LastReply>, now: BootInstant) -> BootInstant {
        let limit = self.options.wait.outage;
        if self.failing_since.is_some() || limit == Duration::MAX {
            return self.backend_deadline(now, limit).max(self.next_request);
        }
        // This call cannot rely on the first waiter to detect an outage: that waiter may have a
        // longer timeout, or be cancelled. So send a request if the next reply is overdue.
        let heard = match last_reply {
            Some(LastReply::Refused(_, timing)) => timing.replied,
            Some(LastReply::Granted { quiet_until }) => *quiet_until,
            _ => self.started,
        };
        let has_positions = self.acquirer.queues.has_positions;
        let poll_interval = if has_positions {
            MAX_POLL_INTERVAL
        } else {
            self.options.backoff.1
        };
        heard.max(self.next_request).plus(poll_interval + self.reply_grace())
    }

    /// Sleeps until `due`, until the call's state changes, or until a notification arrives.
    async fn sleep_until(&mut self, due: BootInstant) -> Option<Notification> {
        let notified = async {
            match &mut self.position {
                Some(position) => position.subscription.notified().await,
                None => pending().await,
            }
        };
        // Both branches are cancel safe.
        let event = async {
            tokio::select! {
                biased;
                notification = notified => Some(notification),
                () = self.changed.notified() => None,
            }
        };
        self.acquirer.background().timeout_at(due, event).await.ok()?
    }

    /// Returns the grant in `notification`, or `None` if there is no usable grant.
    fn read_notification(&mut self, notification: Notification) -> Option<Box<Grant>> {
        if self.options.mode == LockMode::Shared {
            self.acquirer.queues.with(|queues| queues.wake_all(self.id));
        }
        let (Notification::Granted { fence, request_number }, Some(position)) = (notification, &self.position) else {
            return None;
        };
        let (sent, replied, request) = (position.sent, self.now(), position.request);
        // The grant's ttl is counted from the last request, so the grant must belong to that
        // request. Half of the ttl must also be left, to allow for the first renewal.
        (request_number == request.request_number && replied < sent.plus(request.grant_ttl / 2)).then(|| {
            let fences = Fences {
                first: fence,
                count: request.fences,
            };
            let (claim, timing) = (position.claim.clone(), Timing { sent, replied });
            Box::new(Grant::new(
                claim,
                fences,
                request.grant_ttl,
                timing,
                &self.options.lease,
            ))
        })
    }

    fn recent_conflict(&self, last_reply: LastReply) -> Option<LockError> {
        let LastReply::Refused(holder, timing) = last_reply else {
            return None;
        };
        let age = self.now().since(timing.replied);
        let holder = StoredLock {
            remaining: holder.remaining.map(|left| left.saturating_sub(age)),
            key_index: self.queue_key()?,
            ..holder
        };
        (timing.sent >= self.started && age <= MAX_REFUSAL_AGE).then(|| self.conflict(Some(holder)))
    }

    /// Sends one acquire request. The first waiter of a local queue also asks for a position in the
    /// server's queue, unless the lock is probably free.
    pub(super) async fn request(&mut self) -> Result<Reply, LockError> {
        let (acquirer, id, sent) = (self.acquirer, self.id, self.now());
        self.earlier_releases.retain(|release| !release.is_cancelled());
        let state = self.with(|queues| {
            let is_first = queues.is_first(id);
            let queue = queues
                .queue_of(id)
                .filter(|queue| !matches!(queue.last_reply, LastReply::None));
            let calls = queue.map(|queue| queue.calls.len() as u64);
            let waiter = queues.waiters.get_mut(&id)?;
            if let Some(grant) = waiter.handed_off.take() {
                return Some(Err(grant));
            }
            waiter.request = RequestState::Spawned;
            waiter.claim.is_contended |= calls.is_some();
            waiter.claim.value.stamp();
            let waited = calls.map_or(Duration::ZERO, |_| sent.since(waiter.arrived));
            let calls = (is_first || waiter.is_stored).then_some(calls).flatten();
            Some(Ok((waiter.claim.clone(), waited, calls, waiter.is_woken)))
        })?;
        let (claim, waited, calls, was_woken) = match state {
            Ok(state) => state,
            Err(handed_off) => return Ok(Reply::Granted(handed_off)),
        };
        self.position = calls.map(|calls| self.next_position(&claim, calls, sent));
        let request = Request {
            call: id,
            claim: claim.clone(),
            acquire: AcquireRequest {
                ttl: self.options.lease.ttl,
                waited,
                max_wait: self.options.wait.holder.unwrap_or_default(),
                max_result_len: self.options.accepts_result.then_some(SMALL_RESULT_LEN),
                queue: self.position.as_ref().map(|position| position.request),
            },
            contended: self.contended.keys.clone(),
            timeout: self.reply_timeout(sent),
            cancelled: self.cancelled.clone(),
        };
        let reply = acquirer.send(request).await;
        self.with(|queues| {
            let waiter = queues.waiters.get_mut(&id)?;
            waiter.is_woken &= !was_woken;
            Some(())
        })?;
        let (reply, replied) = reply.ok_or_else(|| self.interrupted())?;
        let timing = Timing { sent, replied };
        acquirer.record_reply(&reply, timing);
        self.outage
            .record(acquirer.context(), self.keys.first(), &reply, sent, replied);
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
                acquirer.queues.with(|queues| queues.wake_all(id));
                Reply::Cached(record.ok_or_else(|| self.interrupted())?)
            }
            Ok(Acquired::Refused(refusal)) => Reply::Refused(refusal, timing),
            Err(failure) => Reply::Failed(failure, timing),
        })
    }

    /// Builds the request for a position on the server. `calls` is the length of the local queue.
    fn next_position(&mut self, claim: &Claim, calls: u64, now: BootInstant) -> Box<Position> {
        let (context, lease) = (self.acquirer.context(), &self.options.lease);
        // Round to whole seconds to keep the value stable: PostgreSQL rewrites the waiter's row
        // whenever the value changes.
        let position_ttl = POSITION_TTL + Duration::from_secs((self.latency() * 2).as_secs());
        // A release must not grant the lock directly to a call with `once`, because that would skip
        // the check for a cached result.
        let is_plain = claim.is_plain() && !self.options.accepts_result;
        let request = QueueRequest {
            request_number: self.position.as_ref().map_or(1, |last| last.request.request_number + 1),
            fences: if is_plain && context.hand_off {
                calls.min(MAX_FENCES)
            } else {
                1
            },
            calls,
            grant_ttl: lease.ttl.min(position_ttl) * u32::from(is_plain && lease.renew_every.is_some()),
            position_ttl,
            arrival: self.contended.arrival.filter(|_| self.keys.are_several()),
            keeps_free_keys: self.contended.keeps_free_keys(now),
            only_looks: false,
        };
        let key = self.queue_key().and_then(|index| self.keys.all().get(index));
        let to = match key.filter(|_| !context.capabilities.has_wait_queues) {
            Some(key) => SubscribeTo::Release(key.name()),
            None => SubscribeTo::Grant(claim),
        };
        Box::new(Position {
            // Subscribe before the request, so that the call misses no later release.
            subscription: context.backend.subscribe(to),
            claim: claim.clone(),
            request,
            sent: now,
        })
    }

    /// Returns how long to wait for a reply. The timeout starts short, so that an outage is logged
    /// early. It grows while requests fail, so that a very slow server can still reply.
    fn reply_timeout(&self, now: BootInstant) -> Duration {
        let failing_for = self.failing_since.map_or(Duration::ZERO, |since| now.since(since));
        let limit = self
            .options
            .wait
            .outage
            .saturating_add(self.reply_grace() - REPLY_GRACE);
        (self.backend_deadline(now, limit).since(now) + REPLY_GRACE).min(REPLY_TIMEOUT + failing_for)
    }

    /// Returns how long a healthy server may take to reply, allowing for several round trips.
    fn reply_grace(&self) -> Duration {
        REPLY_GRACE.max(self.latency() * 4)
    }

    /// Returns the time at which the call gives up if all further requests fail. `limit` caps the
    /// duration of the outage.
    fn backend_deadline(&self, now: BootInstant, limit: Duration) -> BootInstant {
        let wait = self.options.wait;
        let patience = wait.backend.unwrap_or(RETRY_PERIOD).min(limit);
        let deadline = self.failing_since.unwrap_or(now).plus(patience);
        wait.holder.map_or(deadline, |_| deadline.min(self.deadline))
    }

    /// Turns a grant into a lease. Returns `None` if too little time is left to renew it, or if the
    /// call was polled so late that the grant has lost half of its remaining time. The call must
    /// then request the lock again.
    pub(super) fn start_lease(&mut self, grant: Grant) -> Result<Option<LeaseHandle>, LockError> {
        let Grant { mut lease, room, sent } = grant;
        let (now, id, granted_at) = (self.now(), self.id, lease.granted_at);
        let options = &self.options.lease;
        let for_renewal = options.renew_every.map(|_| MAX_RENEWAL_MARGIN.min(options.ttl / 10));
        let too_little = (lease.deadline.since(granted_at) / 2).max(for_renewal.unwrap_or_default());
        if lease.deadline.since(now) <= too_little {
            // Move to the back of the queue. Otherwise a caller that always misses its grant would
            // starve the other waiters.
            self.leave();
            (self.cancelled, self.position, self.contended) = Default::default();
            self.arrive(now)?;
            let timing = Timing {
                sent,
                replied: granted_at,
            };
            return self.back_off(self.late_grant(), timing, Duration::MAX).map(|()| None);
        }
        // The next waiter sends no request until `quiet_until`. A hand-off or release before then
        // is cheaper, because that waiter has no position on the server and no poll in flight.
        let quiet_until = match (&lease.hand_offs, self.options.mode) {
            (Some(budget), _) => budget.until,
            (None, LockMode::Exclusive) => granted_at.plus(HAND_OFF_PERIOD),
            (None, _) => granted_at,
        };
        let _makes_a_shutdown_wait = self.with(|queues| {
            queues.record(id, LastReply::Granted { quiet_until }, room);
            queues.remove(id)
        })?;
        (lease.granted_at, lease.next_renewal) = (now, lease.next_renewal.max(now));
        let leases = &self.acquirer.active_leases;
        let handle = LeaseHandle::start(leases, lease, self.options, &self.telemetry, self.started);
        handle.map(Some).ok_or_else(|| self.shut_down())
    }

    /// Handles a refusal: joins the queue of the held key, or returns a conflict if the wait is
    /// over.
    pub(super) async fn wait_or_give_up(&mut self, refusal: Refusal, timing: Timing) -> Result<(), LockError> {
        let (id, queue_key, latency) = (self.id, self.queue_key(), timing.replied.since(timing.sent));
        (self.failing_since, self.was_refused) = (None, true);
        self.contended.record(&refusal, latency, timing.replied);
        let stays = refusal
            .holders
            .iter()
            .find(|holder| Some(holder.key_index) == queue_key);
        let holder = stays.or(refusal.holders.first()).cloned();
        let holder = holder.unwrap_or_else(|| StoredLock::unknown(None));
        let key = self.keys.all().get(holder.key_index).unwrap_or(self.keys.first());
        let context = self.acquirer.context();
        context.report_refusal(timing.replied, key, &holder, self.options, &self.telemetry);
        let is_first = self.with(|queues| {
            if self.options.wait.holder.is_some() {
                queues.move_with_followers(id, &QueueName::new(key, self.options));
            }
            queues.record(id, LastReply::Refused(holder.clone(), timing), 0);
            Some(queues.is_first(id))
        })?;
        let has_position = is_first && self.position.is_some() && context.capabilities.has_wait_queues;
        self.end_request(has_position)?;
        if !is_first {
            self.position = None;
        }
        self.next_request = timing.replied;
        if timing.replied >= self.deadline {
            // The refusal may come from a lock that this manager is still releasing. In that case,
            // wait for the release and try again.
            let releases = std::mem::take(&mut self.earlier_releases);
            if releases.is_empty() {
                return Err(self.conflict(Some(holder)));
            }
            let limit = self.now().plus(REPLY_GRACE.max(latency * 2));
            for release in releases {
                let _ended_or_slow = self.acquirer.background().timeout_at(limit, release.cancelled()).await;
            }
        } else if self.position.is_some() && Some(holder.key_index) == queue_key {
            let delay = self.poll_delay(&holder, latency, has_position);
            self.next_request = timing.replied.plus(delay).min(self.contended.keeps_until());
        }
        Ok(())
    }

    fn poll_delay(&mut self, holder: &StoredLock, latency: Duration, has_position: bool) -> Duration {
        let mut delay = self.polls.next();
        if has_position {
            // Poll less often. The server notifies this waiter anyway, and a poll in flight delays
            // the reaction to a notification.
            delay = delay
                .max(self.options.backoff.1.min(latency * 4))
                .min(MAX_POLL_INTERVAL);
        }
        // Poll again when the holder's ttl ends, plus 1 ms because servers round it down. Also poll
        // when the warning about an open tie is due, because only a refusal logs it.
        let expiry = holder.remaining.map(|left| left + Duration::from_millis(1));
        let warning = holder.tie.as_ref().and_then(|tie| tie.grace_left());
        expiry.into_iter().chain(warning).fold(delay, Duration::min)
    }

    /// Schedules the next request after a failure, or returns the error.
    pub(super) fn retry_or_give_up(&mut self, failure: BackendError, timing: Timing) -> Result<(), LockError> {
        let (id, since) = (self.id, self.failing_since.unwrap_or(timing.sent));
        // A Redlock split vote is not an outage, because the servers have replied.
        let is_split = failure.kind == BackendErrorKind::Split;
        // After a permanent error, wake all waiters, so that each gets the error from its own
        // request.
        let room = if failure.kind.is_final() { usize::MAX } else { 0 };
        self.with(|queues| {
            if !is_split {
                queues.record(id, LastReply::Failing { since }, room);
            }
            // Leave the queue, because the failure may be about another of the call's keys.
            if self.keys.are_several() {
                queues.move_to(id, None);
            }
            Some(())
        })?;
        self.position = None;
        self.end_request(false)?;
        // Report a split vote as a conflict only if the call has seen a holder. Otherwise all
        // competing calls could report a conflict although none of them got the lock.
        if is_split && self.was_refused && timing.replied >= self.deadline {
            return Err(self.conflict(None));
        }
        // A split can last for a whole lease, if one of the holder's votes is on a server that is
        // down. So a call that waits for a holder does not count it as an outage.
        if is_split && self.options.wait.holder.is_some() {
            self.failing_since = None;
        }
        let limit = if is_split {
            Duration::MAX
        } else {
            self.options.wait.outage
        };
        self.back_off(failure, timing, limit)
    }

    fn back_off(&mut self, failure: BackendError, timing: Timing, limit: Duration) -> Result<(), LockError> {
        let since = *self.failing_since.get_or_insert(timing.sent);
        let give_up_at = self.backend_deadline(timing.sent, limit);
        // These failures are slow or add load, so only a call that waits for the backend retries
        // them.
        let is_slow = matches!(
            failure.kind,
            BackendErrorKind::Unconfirmed | BackendErrorKind::Overloaded
        );
        if failure.kind.is_final() || timing.replied >= give_up_at || (is_slow && self.options.wait.backend.is_none()) {
            return Err(failure.into_lock_error(self.keys.first()));
        }
        self.next_request = timing.replied.plus(self.failures.next()).min(give_up_at);
        // Do not count the delay between the reply and this poll as part of the outage.
        self.failing_since = Some(since.plus(self.now().since(timing.replied)));
        Ok(())
    }

    /// Ends a request that was not granted. Unless the call keeps its position, it gets a new
    /// claim, so that a late release of the old claim cannot end the call's future lease.
    fn end_request(&mut self, keeps_position: bool) -> Result<(), LockError> {
        let acquirer = self.acquirer;
        let new = (!keeps_position).then(|| acquirer.context().new_claim(self.keys.clone(), self.options));
        let stored = self.with(|queues| {
            let waiter = queues.waiters.get_mut(&self.id)?;
            waiter.request = RequestState::None;
            let old = new.map(|new| {
                waiter.as_successor = None;
                std::mem::replace(&mut waiter.claim, new)
            });
            Some(old.filter(|_| std::mem::take(&mut waiter.is_stored)))
        })?;
        if let Some(claim) = stored {
            release::give_up(&acquirer.active_leases, claim, self.options.lease.ttl);
        }
        Ok(())
    }

    fn leave(&self) {
        if let Some(waiter) = self.acquirer.queues.with(|queues| queues.remove(self.id)) {
            self.acquirer.give_up(&waiter);
        }
    }

    /// Like `WaitQueues::with`. `change` returns `None` if a shutdown has removed the call.
    fn with<T>(&self, change: impl FnOnce(&mut Queues) -> Option<T>) -> Result<T, LockError> {
        self.acquirer.queues.with(change).ok_or_else(|| self.shut_down())
    }

    /// Returns the index of the key in whose queue the call waits.
    fn queue_key(&self) -> Option<usize> {
        let name = self
            .acquirer
            .queues
            .with(|queues| queues.waiters.get(&self.id)?.queue.clone())?;
        self.keys.all().iter().position(|key| key.name() == &*name.lock)
    }

    fn now(&self) -> BootInstant {
        self.acquirer.clock().now()
    }

    fn latency(&self) -> Duration {
        self.acquirer.background().latency.get()
    }

    fn conflict(&self, holder: Option<StoredLock>) -> LockError {
        // A call that does not wait reports a wait of zero, not the duration of its request.
        let waited = self.options.wait.holder.map(|_| self.now().since(self.started));
        LockError::held_by(self.keys, waited.unwrap_or_default(), holder)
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

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}
