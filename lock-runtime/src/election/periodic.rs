//! `every`: periodic jobs that succeed once per tick, on any one replica.
//!
//! A tick is a time at which the job is due. The server stores the last tick that succeeded. Each
//! replica sleeps until the next tick, and then tries to acquire the lock. The replica that gets it
//! checks that the tick has still not succeeded, runs the job, and records the success before it
//! releases the lock. The other replicas poll until they see that success, and run the job
//! themselves if the lock becomes free before then.

use std::fmt::Display;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::FutureExt;
use tokio::task::unconstrained;

use super::candidate::{Candidate, until_shutdown};
use crate::backend::{NewSuccess, REPLY_TIMEOUT, ScheduleStatus, ScheduleStore, retry_transient};
use crate::background::clock::BootInstant;
use crate::background::log_throttle::LogThrottle;
use crate::background::runtime::Deadline;
use crate::error::{LockError, LostReason};
use crate::key::Key;
use crate::lease::handle::LeaseHandle;
use crate::lease::run::{self, run_while_held};
use crate::options::{CallOptions, Caller, MAX_DURATION, OnLost};
use crate::request::LockRequest;
use crate::telemetry::{self, millis};

/// The minimum and maximum interval at which a replica polls while another replica runs the job.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// How long a replica polls for the lock before it joins the lock's wait queue.
///
/// It polls first, because a process that is killed in the wait queue blocks the waiters behind it,
/// which could make a frequent job miss ticks. It joins the queue eventually, because polling alone
/// may never get a lock that other calls keep busy.
const MAX_POLLING: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// A sleeping replica reads the server's clock again after this long, because clocks drift.
const MAX_SLEEP: Duration = Duration::from_secs(60);
/// The server keeps the record of the last successful run for two periods plus this duration, so
/// that operators can see when a job stopped running.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

impl LockRequest {
    /// Runs `job` once per `period`, on one of the replicas that call this method with the same
    /// key. A failed run is retried. Returns `Ok` when the manager shuts down.
    ///
    /// The argument of `job` is the *tick*, the time at which the run was due. Ticks are the
    /// multiples of `period` since 1970 by the server's clock, so the replicas' clocks and start
    /// times do not matter.
    ///
    /// ```
    /// # async fn delete_expired(_: std::time::SystemTime) -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(locks: lock_runtime::LockManager) {
    /// let minute = std::time::Duration::from_secs(60);
    /// tokio::spawn(locks.lock("sweep").every(minute, |tick| delete_expired(tick)));
    /// # }
    /// ```
    ///
    /// - When `every` starts, it runs the most recent tick, unless that tick has already succeeded.
    ///   Older ticks are skipped, and so are ticks that pass during a long run or an outage.
    /// - Runs never overlap, and no tick runs after a later one has succeeded. As with
    ///   [`run`](Self::run), `job` runs under the lock and is dropped if the lease is lost.
    /// - After an `Err`, a panic, a lost lease or a crash, some replica retries with backoff until
    ///   the next tick is due. Failures are logged as warnings.
    /// - If a replica crashes after a run but before it has recorded the success, the run is
    ///   repeated.
    /// - During a shutdown, no new run starts. The current run has the grace period to finish.
    ///
    /// The lock of a crashed replica stays held for up to one ttl. If no tick may be skipped,
    /// choose a period of at least three times the ttl, so that another replica has time to retry.
    /// See [`guide::periodic_jobs`](crate::guide::periodic_jobs) for details.
    ///
    /// # Errors
    ///
    /// These errors are returned before `job` is called. An outage is not an error.
    ///
    /// - [`LockError::InvalidOption`] if `period` is zero, over 100 years, or not a whole number of
    ///   milliseconds.
    /// - [`LockError::InvalidOption`] if the request has several keys, or sets
    ///   [`wait`](Self::wait), [`shared`](Self::shared), [`permits`](Self::permits),
    ///   [`reentrant`](Self::reentrant), [`hold_at_least`](Self::hold_at_least) or
    ///   [`continue_when_lost`](Self::continue_when_lost).
    /// - [`LockError::Unsupported`] with Redlock, which has no single clock.
    /// - Any error of [`acquire`](Self::acquire) that waiting cannot fix.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, first the current run is dropped, then the lock is released. Once
    /// a run has returned `Ok`, its success is recorded even if the future is dropped.
    pub async fn every<F, E>(self, period: Duration, mut job: impl FnMut(SystemTime) -> F) -> Result<(), LockError>
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let mut schedule = Schedule::new(self, period)?;
        let context = Arc::clone(schedule.candidate.context());
        loop {
            let (handle, tick) = match until_shutdown(&context, schedule.next_run()).await {
                None | Some(Err(LockError::ShutDown { .. })) => return Ok(()),
                Some(next) => next?,
            };
            // Declare `handle` before `body`, so that dropping this future cancels the job before
            // releasing the lock.
            let mut handle = Some(handle);
            // Store the job's result outside `body`. `run_while_held` discards the body's output if
            // the lease has just expired, but a successful run must still be recorded.
            let mut outcome = None;
            let lost = {
                let body = pin!(async {
                    let time = UNIX_EPOCH + Duration::from_millis(tick.ms);
                    // `{error:#}` makes anyhow and eyre include the error's causes.
                    let attempt = async { job(time).await.map_err(|error| format!("{error:#}")) };
                    let caught = AssertUnwindSafe(attempt).catch_unwind().await;
                    outcome = Some(caught.unwrap_or_else(|_| Err("the job panicked".to_owned())));
                });
                run_while_held(&mut handle, OnLost::Abort, body).await.err()
            };
            match outcome {
                Some(Ok(())) => schedule.record(tick, handle).await,
                Some(Err(error)) => schedule.back_off(tick, handle, lost, &error).await,
                None => schedule.back_off(tick, handle, lost, "the lease was lost").await,
            }
        }
    }
}

/// A tick that is due and has not succeeded yet.
#[derive(Clone, Copy)]
struct Tick {
    /// Milliseconds since 1970, by the server's clock.
    ms: u64,
    /// When this replica first saw that the tick was due.
    noticed: BootInstant,
    /// When the next tick is due.
    ends: BootInstant,
}

enum Next {
    Run(Tick),
    Sleep(Duration),
}

/// One replica's view of a periodic job.
struct Schedule {
    candidate: Candidate,
    options: CallOptions,
    store: Arc<dyn ScheduleStore>,
    /// The key with the namespace.
    key: Key,
    period: Duration,
    /// The last tick that was due. A retry of the same tick keeps its `noticed` time, from which
    /// the retry delay is computed.
    tick: Option<Tick>,
    /// When this replica started polling for the lock. Reset to `None` when it gets the lock, or
    /// when no tick is due.
    polling_since: Option<BootInstant>,
    clock_warnings: LogThrottle,
}

impl Schedule {
    fn new(request: LockRequest, period: Duration) -> Result<Self, LockError> {
        let (manager, keys, options) = request.without_result()?;
        let options = options.periodic(&keys)?;
        if period.is_zero() || period > MAX_DURATION || period != Duration::from_millis(millis(period)) {
            let reason = format!(
                "{period:?} cannot be used; the period must be a whole number of milliseconds between 1 ms and 100 years"
            );
            return Err(LockError::invalid_option(Some(keys.first()), "period", reason));
        }
        let candidate = Candidate::new(manager, keys, &options)?;
        let mut key = candidate.key().clone();
        candidate.context().add_namespace(&mut key)?;
        Ok(Self {
            store: Arc::clone(candidate.context().capabilities.schedules(&key)?),
            candidate,
            options,
            key,
            period,
            tick: None,
            polling_since: None,
            clock_warnings: LogThrottle::default(),
        })
    }

    fn now(&self) -> BootInstant {
        self.candidate.background.clock.now()
    }

    fn poll_interval(&self) -> Duration {
        (self.period / 20).clamp(POLL_INTERVAL.0, POLL_INTERVAL.1)
    }

    /// Waits until a tick is due and this replica holds the lock. Cancel safe.
    async fn next_run(&mut self) -> Result<(LeaseHandle, Tick), LockError> {
        // Check for a shutdown on each iteration. After a shutdown, `sleep` returns immediately, so
        // the loop would otherwise spin without yielding.
        while !self.candidate.context().is_closed_to(Caller::Outside) {
            match self.try_start().await {
                Ok(Ok(run)) => return Ok(run),
                Ok(Err(delay)) => self.candidate.background.sleep(delay).await,
                Err(LockError::Unavailable { reason, .. }) => self.candidate.back_off(&reason).await,
                Err(error) => return Err(error),
            }
        }
        Err(LockError::ShutDown { key: None })
    }

    /// Acquires the lock if a tick is due. Returns `Ok(Err(delay))` if no tick is due or the lock
    /// is held; try again after `delay`.
    async fn try_start(&mut self) -> Result<Result<(LeaseHandle, Tick), Duration>, LockError> {
        if let Next::Sleep(delay) = self.read().await? {
            self.polling_since = None;
            return Ok(Err(delay));
        }
        let now = self.now();
        let options = match now.since(*self.polling_since.get_or_insert(now)) {
            polled if polled < MAX_POLLING => self.options,
            _ => self.options.waiting_forever(),
        };
        let mut handle = match self.candidate.acquire(&options).await {
            Err(error) if error.is_conflict() => {
                return Ok(Err(self.poll_interval().mul_f64(0.5 + fastrand::f64() / 2.0)));
            }
            acquired => acquired?,
        };
        self.polling_since = None;
        // Check the schedule again under the lock, because the previous holder may have just
        // completed this tick.
        let not_run = match self.read().await {
            Ok(Next::Run(tick)) => return Ok(Ok((handle, tick))),
            Ok(Next::Sleep(delay)) => Ok(Err(delay)),
            Err(error) => Err(error),
        };
        drop(handle.release());
        not_run
    }

    /// Asks the server whether a tick is due.
    async fn read(&mut self) -> Result<Next, LockError> {
        let deadline = Deadline::after(&self.candidate.background, REPLY_TIMEOUT);
        let status = || self.store.status(self.key.name(), deadline.left());
        let status = unconstrained(retry_transient(&deadline, status)).await;
        let ScheduleStatus { now_ms, last } = status.map_err(|failure| failure.into_lock_error(&self.key))?;
        let (now, into_period) = (self.now(), now_ms % millis(self.period));
        let (ms, left) = (now_ms - into_period, self.period - Duration::from_millis(into_period));
        if let Some(last) = last.filter(|last| last.tick_ms >= ms) {
            if last.tick_ms > now_ms && self.clock_warnings.is_due(now) {
                let redact = self.candidate.context().redact_keys;
                telemetry::success_in_future(&self.key, redact, last.tick_ms - now_ms);
            }
            return Ok(Next::Sleep(left.min(MAX_SLEEP)));
        }
        let noticed = self.tick.filter(|tick| tick.ms == ms).map_or(now, |tick| tick.noticed);
        let ends = now.plus(left);
        Ok(Next::Run(*self.tick.insert(Tick { ms, noticed, ends })))
    }

    /// Records the successful run and releases the lock. Retries the write until shutdown, so that
    /// this replica never repeats the run.
    async fn record(&mut self, tick: Tick, mut handle: Option<LeaseHandle>) {
        let context = Arc::clone(self.candidate.context());
        let ttl = self.options.ttl.unwrap_or(context.default_ttl);
        for attempt in 0_u64.. {
            let success = NewSuccess {
                tick_ms: tick.ms,
                period_ms: millis(self.period),
                owner: context.owner.to_string(),
                retention_ms: millis(self.period * 2 + RETENTION),
            };
            let deadline = Deadline::after(&self.candidate.background, ttl.max(REPLY_TIMEOUT));
            let store = Arc::clone(&self.store);
            let key = self.key.clone();
            let handle = handle.take();
            let recording = async move {
                let record = || store.record(key.name(), &success, deadline.left().min(REPLY_TIMEOUT));
                let recorded = retry_transient(&deadline, record).await;
                // Release the lock even if recording failed.
                drop(run::end(handle, Ok(())).await);
                recorded
            };
            // Store the success in a background task, so that it is recorded even if the `every`
            // future is dropped. Only the end of a shutdown cancels that task.
            let Ok(Err(failure)) = unconstrained(self.candidate.background.spawn(recording)).await else {
                return;
            };
            if attempt == 0 {
                telemetry::success_not_recorded(&self.key, context.redact_keys, tick.ms, &failure.reason);
            }
            let delay = self.candidate.back_off(&failure.reason);
            if until_shutdown(&context, delay).await.is_none() {
                return;
            }
        }
    }

    /// Logs a failed run, and waits before the retry. The lock stays held during that delay, so the
    /// backoff applies to all replicas.
    async fn back_off(&mut self, tick: Tick, handle: Option<LeaseHandle>, lost: Option<LostReason>, error: &str) {
        let (context, background) = (self.candidate.context(), &self.candidate.background);
        let (now, poll_interval) = (self.now(), self.poll_interval());
        // Wait for half the time since this replica noticed that the tick was due. That time grows
        // with each retry, and is about the same on all replicas. So they all get about the same
        // exponential backoff, without a shared attempt counter.
        let delay = (now.since(tick.noticed) / 2).clamp(poll_interval, MAX_RETRY_DELAY);
        telemetry::periodic_run_failed(&self.key, context.redact_keys, tick.ms, error);
        // Cap the delay, so that the retry has time to run before the next tick.
        let delay = delay.min(tick.ends.since(now) / 4);
        let (held, released) = match lost {
            None => (delay, poll_interval),
            Some(_) => (Duration::ZERO, delay.max(poll_interval)),
        };
        until_shutdown(context, background.sleep(held)).await;
        drop(run::end(handle, lost.map_or(Ok(()), Err)).await);
        // Sleep after the release, so that another replica can take the lock: the job may be
        // failing only on this replica. The sleep does not end early if the next tick becomes due.
        until_shutdown(context, background.sleep(released)).await;
    }
}
