//! Acquires a lease, either immediately or as a [waiter](wait_queues) until the lock is free or the
//! wait times out.

pub(crate) mod attempt;
mod circuit_breaker;
pub(crate) mod first_request_limits;
mod grant_pace;
mod multi_key;
mod reservation;
pub(crate) mod task;
mod turns;
pub(crate) mod wait_entry;
mod wait_queue;
pub(crate) mod wait_queues;
pub(crate) mod waiter;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::acquire::attempt::{Attempt, NotGranted, new_claim};
use crate::acquire::circuit_breaker::CircuitBreaker;
use crate::acquire::first_request_limits::{Limit, Permit};
use crate::acquire::turns::Ticket;
use crate::acquire::wait_entry::{REPLY_GRACE, WaitEntry};
use crate::acquire::wait_queues::WaitQueues;
use crate::acquire::waiter::Waiter;
use crate::backend::{AcquireRequest, BackendErrorKind, BoxFuture};
use crate::background::backoff::JitteredBackoff;
use crate::background::clock::{BootInstant, Clock};
use crate::background::runtime::BackgroundRuntime;
use crate::context::ManagerContext;
use crate::error::LockError;
use crate::key::{Key, Keys};
use crate::lease::active_leases::{ActiveLeases, HandOff};
use crate::lease::handle::LeaseHandle;
use crate::options::{LockMode, ResolvedOptions, WaitLimits};
use crate::telemetry::Telemetry;

/// The total time for all requests and retries of a call that does not wait. It leaves a margin,
/// because the call must return within 5 s.
const NO_WAIT_TIMEOUT: Duration = Duration::from_secs(4);
/// `wait_for_ticket` stops waiting this long before the call's deadline. Any later, the call
/// would be unlikely to get the lock.
const MIN_TASK_WAIT: Duration = Duration::from_millis(100);
pub(crate) const FAILURE_BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

/// An acquire in progress. Dropping it releases its locks in the background.
pub(crate) type PendingAcquire = BoxFuture<'static, Result<LeaseHandle, LockError>>;

/// Acquires locks. A manager has one `Acquirer` for the real clock, and one for each test runtime
/// with a paused clock.
#[derive(Clone)]
pub(crate) struct Acquirer {
    pub(crate) active_leases: Arc<ActiveLeases>,
    pub(crate) waiters: Arc<WaitQueues>,
    breaker: Arc<CircuitBreaker>,
}

impl Acquirer {
    pub(crate) fn new(context: Arc<ManagerContext>, background: Arc<BackgroundRuntime>) -> Self {
        let waiters = Arc::<WaitQueues>::default();
        context.capabilities.releases.start(&background);
        let next_holder = Arc::clone(&waiters) as Arc<dyn HandOff>;
        Self {
            active_leases: Arc::new(ActiveLeases::new(context, background, next_holder)),
            waiters,
            breaker: Arc::default(),
        }
    }

    fn context(&self) -> &Arc<ManagerContext> {
        &self.active_leases.context
    }

    pub(crate) fn clock(&self) -> Clock {
        self.active_leases.background.clock
    }

    pub(crate) fn background(&self) -> &Arc<BackgroundRuntime> {
        &self.active_leases.background
    }

    /// Returns an error if the [circuit breaker](circuit_breaker) is open, unless the call is
    /// willing to wait for an unavailable backend.
    pub(crate) fn admit(&self, key: &Key, wait: WaitLimits) -> Result<(), LockError> {
        match wait.backend {
            None => self.breaker.admit(&self.active_leases, key),
            Some(_) => Ok(()),
        }
    }

    /// Acquires all locks of `keys`, or none. The keys must already include the namespace.
    ///
    /// Cancel safe: dropping the future releases any acquired locks in the background.
    pub(crate) async fn acquire(&self, keys: &Keys, options: &ResolvedOptions) -> Result<LeaseHandle, LockError> {
        let context = self.context();
        if context.is_closed_to(options.caller) {
            return Err(shut_down_error(keys.first()));
        }
        self.admit(keys.first(), options.wait)?;
        let telemetry = || Telemetry::capture(context.redact_keys);
        let started = self.clock().now().minus(options.delay);
        // `may_skip` is true for an exclusive multi-key call that may wait. Such a call first takes
        // a ticket, which limits how many tasks wait for the same key. Further down, it skips its
        // first request if one of its keys is known to be held, because the server would refuse
        // that request.
        let may_skip =
            keys.are_several() && options.mode == LockMode::Exclusive && options.wait.holder > Some(Duration::ZERO);
        let (mut ticket, entered) = if may_skip {
            let ticket = Box::pin(self.wait_for_ticket(keys, options, started)).await?;
            (ticket, self.clock().now())
        } else {
            (None, started)
        };
        let reader_limit = (options.mode == LockMode::Shared).then(|| {
            self.waiters
                .limits
                .readers(keys.first().name(), context.pending_acquires.len())
        });
        let first_request = match reader_limit.flatten() {
            Some(limit) => Box::pin(self.pass_limit(limit, keys.first(), options.wait, started)).await?,
            None => None,
        };
        // A call that may wait joins the wait queue before its first request, so that later callers
        // queue behind it.
        let join = |_| WaitEntry::join(self, Waiter::new(keys.clone(), options, telemetry(), started, started));
        let position = options.wait.holder.map(join).transpose()?;
        let mut position = match position {
            Some(position) if !position.tries_itself => {
                drop((first_request, ticket));
                return position.wait().await;
            }
            position => position,
        };
        let not_granted = match may_skip
            .then(|| self.waiters.turns.known_holder(keys, options.mode, entered))
            .flatten()
        {
            Some(holder) => NotGranted::Busy(Some(holder)),
            None => {
                // Boxed, so that a call that goes on to wait frees this large future.
                let first_try = Box::pin(self.try_acquire(keys, options, (started, entered), &mut ticket, telemetry()));
                // If this request is slow, the acquire task takes over and may get the lock first.
                let outcome = poll_fn(|cx| position.as_mut().map_or(Poll::Pending, |entry| entry.poll_outcome(cx)));
                match select(first_try, outcome).await {
                    // Prefer the task's lease: if both are ready, the caller's own reply is older.
                    Either::Left((reply, _)) => match position.as_mut().and_then(WaitEntry::take_outcome) {
                        Some(outcome) => return outcome.or_else(|error| reply.map_err(|_| error)),
                        None => match reply {
                            Ok(handle) => return Ok(handle),
                            Err(not_granted) => not_granted,
                        },
                    },
                    Either::Right((Ok(handle), _)) => return Ok(handle),
                    // Let the request finish, so that a shutdown waits for it and for the release
                    // of a late grant.
                    Either::Right((Err(error), first_try)) => return first_try.await.map_err(|_| error),
                }
            }
        };
        drop(first_request);
        // A call that does not wait has only spent a round trip, which is not reported as a wait.
        let waited = options
            .wait
            .holder
            .map_or(Duration::ZERO, |_| self.clock().now().since(started));
        let key = keys.first();
        match (not_granted, position) {
            (NotGranted::Busy(holder), Some(mut position)) if waited < options.wait.holder.unwrap_or_default() => {
                position.end_first_try(holder, ticket)?;
                position.wait().await
            }
            (NotGranted::Busy(holder) | NotGranted::Queued(holder), _) => Err(LockError::held_by(keys, waited, holder)),
            (NotGranted::Failed(failure), _) => {
                if options.wait.backend.is_none() {
                    self.breaker.record_failed_call(&self.active_leases);
                }
                Err(failure.into_lock_error(key))
            }
            (NotGranted::ShutDown, _) => Err(shut_down_error(key)),
        }
    }

    /// Waits until `limit` lets the call send its first request. Gives up shortly before the call
    /// must return, to leave time for the reply.
    pub(crate) async fn pass_limit(
        &self,
        limit: Arc<Limit>,
        key: &Key,
        wait: WaitLimits,
        started: BootInstant,
    ) -> Result<Option<Permit>, LockError> {
        let time = wait.backend.map_or(NO_WAIT_TIMEOUT, |wait| wait + REPLY_GRACE);
        // Wait for a permit until `until`, without watching for a shutdown. A shutdown fails the
        // calls that hold the permits, which frees the permits and so ends this wait too.
        let until = started.plus(time - REPLY_GRACE.min(time / 4));
        let passed = limit.pass(self.background(), until).await;
        passed.map_err(|failure| failure.into_lock_error(key))
    }

    /// Waits until a multi-key call may start an acquire task for the most contended of `keys`.
    /// Returns `None` if the call may proceed without a ticket.
    async fn wait_for_ticket(
        &self,
        keys: &Keys,
        options: &ResolvedOptions,
        started: BootInstant,
    ) -> Result<Option<Box<Ticket>>, LockError> {
        let Some(mut ticket) = self.waiters.turns.ticket(keys, options.mode) else {
            return Ok(None);
        };
        // Wait without checking for a shutdown or an outage. In both cases, the admitted calls fail
        // and drop their tickets, so this wait ends anyway.
        let deadline = started.plus(options.wait.holder.unwrap_or_default());
        let last_entry = deadline.minus(MIN_TASK_WAIT);
        if ticket.admit(self.background(), last_entry).await {
            return Ok(Some(ticket));
        }
        let shutdown = self.context().closed_to(options.caller);
        if self.background().timeout_at(deadline, shutdown).await.is_ok() {
            return Err(shut_down_error(keys.first()));
        }
        let now = self.clock().now();
        match self.waiters.turns.known_holder(keys, options.mode, now) {
            Some(holder) => Err(LockError::held_by(keys, now.since(started), Some(holder))),
            // No holder is known, so the server may be down. Let the call send a request, to find
            // out whether to report a conflict or an outage.
            None => Ok(None),
        }
    }

    /// Requests the lock, and retries temporary backend failures for up to `wait.backend`.
    async fn try_acquire(
        &self,
        keys: &Keys,
        options: &ResolvedOptions,
        (started, entered): (BootInstant, BootInstant),
        ticket: &mut Option<Box<Ticket>>,
        telemetry: Telemetry,
    ) -> Result<LeaseHandle, NotGranted> {
        let clock = self.clock();
        let max_wait = options.wait.holder.unwrap_or_default();
        let (retries_until, replies_until) = match options.wait.backend {
            None => (started.plus(NO_WAIT_TIMEOUT), started.plus(NO_WAIT_TIMEOUT)),
            Some(wait) => {
                let end = entered.plus(wait).min(started.plus(wait.max(max_wait)));
                (end, end.plus(REPLY_GRACE))
            }
        };
        let request = AcquireRequest {
            max_wait,
            ..AcquireRequest::new(options.lease.ttl)
        };
        let mut attempt = Attempt::new(self, options.caller);
        let mut delays = JitteredBackoff::new(FAILURE_BACKOFF.0, FAILURE_BACKOFF.1);
        let mut previous = None;
        loop {
            // Each retry needs a new claim: the backend releases the claim of a failed request, and
            // that release must not affect the retry.
            let claim = new_claim(self.context(), keys.clone(), options, false);
            let not_granted = match attempt.request(&claim, &request, replies_until).await {
                Ok(granted) => {
                    let lease = granted.lease(claim, &options.lease);
                    return LeaseHandle::start(&self.active_leases, lease, options, &telemetry, started)
                        .ok_or(NotGranted::ShutDown);
                }
                // The lock is still held by a claim that this process has abandoned and is
                // releasing. Treat this as an ordinary conflict, so that the call waits for the
                // release.
                Err(NotGranted::Failed(failure))
                    if failure.kind == BackendErrorKind::Releasing && options.wait.holder > Some(Duration::ZERO) =>
                {
                    NotGranted::Busy(None)
                }
                Err(not_granted) => not_granted,
            };
            let now = clock.now();
            if is_final(&not_granted, options) {
                self.report_open_tie(keys, options, &not_granted, &telemetry);
                return Err(not_granted);
            }
            *ticket = None;
            if now >= retries_until {
                // Give up. If `replies_until` has passed too, the last request was cut short by
                // that deadline. Then report the `previous` failure, if any, because it says more
                // than a timeout.
                let cause = previous.filter(|_| now >= replies_until);
                return Err(cause.map_or(not_granted, |failure: Box<_>| NotGranted::Failed(*failure)));
            }
            let next = now.plus(delays.next()).min(retries_until);
            let shutdown = self.context().closed_to(options.caller);
            if self.background().timeout_at(next, shutdown).await.is_ok() {
                return Err(NotGranted::ShutDown);
            }
            if clock.now() >= replies_until {
                return Err(not_granted);
            }
            previous = match not_granted {
                NotGranted::Failed(failure) if failure.source.is_some() => Some(Box::new(failure)),
                _ => None,
            };
        }
    }
}

fn shut_down_error(key: &Key) -> LockError {
    LockError::ShutDown { key: Some(key.clone()) }
}

/// Returns true if `try_acquire` should not retry. Transient failures are retried even if the call
/// does not wait for the lock.
fn is_final(not_granted: &NotGranted, options: &ResolvedOptions) -> bool {
    match not_granted {
        NotGranted::Busy(_) | NotGranted::Queued(_) | NotGranted::ShutDown => true,
        NotGranted::Failed(failure) if failure.kind == BackendErrorKind::Unconfirmed => options.wait.backend.is_none(),
        NotGranted::Failed(failure) => failure.kind.is_final(),
    }
}

#[cfg(test)]
mod tests;
