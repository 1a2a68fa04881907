//! `every`: periodic jobs that succeed once per tick, on any one replica.
//!
//! A tick is a time at which the job is due. The server stores the last tick that succeeded, and
//! the last attempt. Each replica sleeps until the next tick or the end of the backoff, and then
//! tries to acquire the lock. The replica that gets it checks the records again, counts its
//! attempt, runs the job, and records the outcome before it releases the lock.

use std::fmt::Display;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::FutureExt;
use futures_util::future::try_join;
use tokio::task::unconstrained;

use super::candidate::{Candidate, until_shutdown};
use crate::backend::{BackendResult, NewRecord, REPLY_TIMEOUT, Record, RecordKind, ScheduleStore, retry_transient};
use crate::background::clock::BootInstant;
use crate::background::log_throttle::LogThrottle;
use crate::background::runtime::Deadline;
use crate::context::warnings::Warning;
use crate::duration::millis;
use crate::error::LockError;
use crate::key::Key;
use crate::lease::handle::LeaseHandle;
use crate::lease::run::{self, run_while_held};
use crate::options::{CallOptions, Caller, MAX_DURATION, OnLost};
use crate::request::LockRequest;
use crate::telemetry;

/// The minimum and maximum interval at which a replica polls while another replica runs the job.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// How long a replica polls for the lock before it joins the lock's wait queue.
///
/// It polls first, because a process that is killed in the wait queue blocks the waiters behind it,
/// which could make a frequent job miss ticks. It joins the queue eventually, because polling alone
/// may never get a lock that other calls keep busy.
const MAX_POLLING: Duration = Duration::from_secs(10);
/// The initial and the maximum delay between the attempts of one tick. It doubles each time.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3_600));
/// A sleeping replica reads the server's clock again after this long, because clocks drift.
const MAX_SLEEP: Duration = Duration::from_secs(60);
/// The server keeps the records of a job for two periods plus this duration, so
/// that operators can see when a job stopped running.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

impl LockRequest {
    /// Limits how often [`every`](Self::every) or `cron` runs the job for one tick, across all
    /// replicas. A run that crashes counts as an attempt. The limit must be at least one. Default:
    /// attempts continue until the next tick is due.
    ///
    /// An outage just before the run can also use up an attempt. With a limit of 1, the tick may
    /// then not run at all.
    ///
    /// The other methods return [`LockError::InvalidOption`] if this is set.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # async fn example(locks: lock_runtime::LockManager) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn send_report() -> std::io::Result<()> { Ok(()) }
    /// let hour = Duration::from_secs(3600);
    /// locks.lock("report").attempts(3).every(hour, |_| send_report()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.attempts = Some(attempts);
        self
    }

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
    /// - Runs overlap only after a lost lease, and no tick runs after a later one has succeeded. As
    ///   with [`run`](Self::run), `job` runs under the lock and is dropped if the lease is lost.
    /// - After an `Err`, a panic, a lost lease or a crash, some replica retries until the next tick
    ///   is due, or up to [`attempts`](Self::attempts). The backoff starts at 1 s, and doubles up
    ///   to an hour. The lock is free in between. Failures are logged as warnings.
    /// - If a replica crashes after a run but before it has recorded the success, the run is
    ///   repeated.
    /// - During a shutdown, no new run starts. The current run has the grace period to finish.
    ///
    /// The lock of a crashed replica stays held for up to one ttl. If no tick may be skipped,
    /// choose a period of at least three times the ttl, so that another replica has time to retry.
    /// See [`guide::leaders`](crate::guide::leaders) for details.
    ///
    /// # Errors
    ///
    /// These errors are returned before `job` is called. An outage is not an error.
    ///
    /// - [`LockError::InvalidOption`] if `period` is zero, over 100 years, or not a whole number of
    ///   milliseconds, or if `attempts` is 0.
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
    pub async fn every<F, E>(self, period: Duration, job: impl FnMut(SystemTime) -> F) -> Result<(), LockError>
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let ticks = if period.is_zero() || period > MAX_DURATION || period != Duration::from_millis(millis(period)) {
            let reason = format!(
                "the period must be a whole number of milliseconds between 1 ms and 100 years, but is {period:?}"
            );
            Err(("period", reason))
        } else {
            Ok(Ticks::Every(millis(period)))
        };
        run(self, ticks, job).await
    }
}

/// When a job is due. Times are milliseconds since 1970, by the server's clock.
pub(super) enum Ticks {
    Every(u64),
    #[cfg(feature = "cron")]
    Cron(Box<super::cron::Calendar>),
}

impl Ticks {
    /// Returns the latest tick that is not after `now_ms`, and the next one.
    fn around(&self, now_ms: u64) -> (u64, u64) {
        match self {
            Self::Every(period) => (now_ms / period * period, (now_ms / period + 1) * period),
            // `around` fails only at the end of the supported calendar, in thousands of years.
            #[cfg(feature = "cron")]
            Self::Cron(calendar) => calendar.around(now_ms).unwrap_or((0, now_ms + millis(MAX_DURATION))),
        }
    }

    const fn is_cron(&self) -> bool {
        self.period_ms().is_none()
    }

    const fn period_ms(&self) -> Option<u64> {
        match self {
            Self::Every(period) => Some(*period),
            #[cfg(feature = "cron")]
            Self::Cron(_) => None,
        }
    }
}

/// Runs the job until a shutdown. If `ticks` is `Err((option, reason))`, returns `InvalidOption`.
pub(super) async fn run<F, E>(
    request: LockRequest,
    ticks: Result<Ticks, (&'static str, String)>,
    mut job: impl FnMut(SystemTime) -> F,
) -> Result<(), LockError>
where
    F: Future<Output = Result<(), E>>,
    E: Display,
{
    let mut schedule = Schedule::new(request, ticks)?;
    let context = Arc::clone(schedule.candidate.context());
    loop {
        let (handle, attempt) = match until_shutdown(&context, schedule.next_run()).await {
            None | Some(Err(LockError::ShutDown { .. })) => return Ok(()),
            Some(next) => next?,
        };
        // Declare `handle` before `body`, so that dropping this future cancels the job before
        // releasing the lock.
        let mut handle = Some(handle);
        // Store the job's result outside `body`. `run_while_held` discards the body's output if the
        // lease has just expired, but a successful run must still be recorded.
        let (mut counted, mut outcome) = (None, None);
        {
            let body = pin!(async {
                // Record the attempt inside the body, so that a shutdown cannot stop the job
                // between this write and the start of the run.
                if counted.insert(schedule.write_attempt(attempt).await).is_err() {
                    return;
                }
                let time = UNIX_EPOCH + Duration::from_millis(attempt.tick_ms);
                // `{error:#}` makes anyhow and eyre include the error's causes.
                let running = async { job(time).await.map_err(|error| format!("{error:#}")) };
                let caught = AssertUnwindSafe(running).catch_unwind().await;
                outcome = Some(caught.unwrap_or_else(|_| Err("the job panicked".to_owned())));
            });
            let _ = run_while_held(&mut handle, OnLost::Abort, body).await;
        }
        match (counted, outcome.unwrap_or_else(|| Err("the lease was lost".to_owned()))) {
            (Some(Ok(())), Ok(())) => schedule.record_success(attempt, handle).await,
            (Some(Ok(())), Err(error)) => schedule.record_failure(attempt, handle, &error).await,
            (Some(Err(LockError::Unavailable { reason, .. })), _) => {
                drop(run::end(handle, Ok(())).await);
                until_shutdown(&context, schedule.candidate.back_off(&reason)).await;
            }
            (Some(Err(error)), _) => return Err(error),
            (None, _) => drop(run::end(handle, Ok(())).await),
        }
    }
}

/// A run of the job, as the server records it.
#[derive(Clone, Copy, Default)]
struct Attempt {
    /// The sequence number of the record. Each attempt adds 2, so that a failure can be recorded as
    /// `number + 1`.
    number: u64,
    tick_ms: u64,
    /// The attempt's number within its tick, from 1. A new cron job is recorded with 0, which means
    /// that ticks up to `tick_ms` are skipped.
    count: u32,
}

impl Attempt {
    /// Parses a record. Also returns the time at which it was written: at the attempt's start, or
    /// at its failure.
    fn parse(record: &Record) -> Option<(Self, u64)> {
        let (tick_ms, count) = record.text.split_once(' ')?;
        let attempt = Self {
            number: record.number,
            tick_ms: tick_ms.parse().ok()?,
            count: count.parse().ok()?,
        };
        Some((attempt, record.written_ms))
    }

    fn backoff(self) -> Duration {
        let factor = 2_u32.saturating_pow(self.count.saturating_sub(1));
        BACKOFF.0.saturating_mul(factor).min(BACKOFF.1)
    }
}

enum Next {
    Run(Attempt),
    Sleep(Duration),
}

/// One replica's view of a periodic job.
struct Schedule {
    candidate: Candidate,
    options: CallOptions,
    store: Arc<dyn ScheduleStore>,
    /// The key with the namespace.
    key: Key,
    ticks: Ticks,
    max_attempts: u32,
    /// The server's time when this replica first read it.
    first_read_ms: Option<u64>,
    /// The interval between the current tick and the next, as of the last read.
    period: Duration,
    /// When this replica started polling for the lock. Reset to `None` when it gets the lock, or
    /// when no tick is due.
    polling_since: Option<BootInstant>,
    /// Set after a failed run. This replica then lets other replicas try first, because the job may
    /// fail only here.
    must_yield: bool,
    clock_warnings: LogThrottle,
}

impl Schedule {
    fn new(mut request: LockRequest, ticks: Result<Ticks, (&'static str, String)>) -> Result<Self, LockError> {
        let max_attempts = request.attempts.take().unwrap_or(u32::MAX);
        let (manager, keys, options) = request.without_result()?;
        let options = options.periodic(&keys)?;
        let invalid = |(option, reason)| LockError::invalid_option(Some(keys.first()), option, reason);
        let ticks = ticks.map_err(invalid)?;
        if max_attempts == 0 {
            return Err(invalid((
                "attempts",
                "a job with 0 attempts would never run; use at least 1".to_owned(),
            )));
        }
        let candidate = Candidate::new(manager, keys, &options)?;
        let mut key = candidate.key().clone();
        candidate.context().add_namespace(&mut key)?;
        Ok(Self {
            store: Arc::clone(candidate.context().capabilities.schedules(&key)?),
            candidate,
            options,
            key,
            ticks,
            max_attempts,
            first_read_ms: None,
            period: Duration::ZERO,
            polling_since: None,
            must_yield: false,
            clock_warnings: LogThrottle::default(),
        })
    }

    fn now(&self) -> BootInstant {
        self.candidate.background.clock.now()
    }

    fn poll_interval(&self) -> Duration {
        (self.period / 20).clamp(POLL_INTERVAL.0, POLL_INTERVAL.1)
    }

    /// Waits until an attempt is due and this replica holds the lock. Cancel safe.
    async fn next_run(&mut self) -> Result<(LeaseHandle, Attempt), LockError> {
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

    /// Acquires the lock if an attempt is due. Returns `Ok(Err(delay))` if none is due or the lock
    /// is held; try again after `delay`.
    async fn try_start(&mut self) -> Result<Result<(LeaseHandle, Attempt), Duration>, LockError> {
        if let Next::Sleep(delay) = self.read().await? {
            self.polling_since = None;
            return Ok(Err(delay));
        }
        if std::mem::take(&mut self.must_yield) {
            return Ok(Err(self.poll_interval()));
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
            Ok(Next::Run(attempt)) => return Ok(Ok((handle, attempt))),
            Ok(Next::Sleep(delay)) => Ok(Err(delay)),
            Err(error) => Err(error),
        };
        drop(handle.release());
        not_run
    }

    /// Asks the server whether an attempt is due.
    async fn read(&mut self) -> Result<Next, LockError> {
        let deadline = Deadline::after(&self.candidate.background, REPLY_TIMEOUT);
        let (store, name, deadline) = (&self.store, self.key.name(), &deadline);
        let read = |kind| retry_transient(deadline, move || store.read(name, kind, deadline.left()));
        let records = unconstrained(try_join(read(RecordKind::Success), read(RecordKind::Attempt))).await;
        let ((_, success), (now_ms, attempt)) = records.map_err(|failure| failure.into_lock_error(&self.key))?;
        let (tick_ms, next_ms) = self.ticks.around(now_ms);
        self.period = Duration::from_millis(next_ms - tick_ms);
        let sleep_until = |ms: u64| Next::Sleep(Duration::from_millis(ms.min(next_ms) - now_ms).min(MAX_SLEEP));
        let first_read_ms = *self.first_read_ms.get_or_insert(now_ms);
        if let Some(success) = success.as_ref().filter(|success| success.number >= tick_ms) {
            if success.number > now_ms && self.clock_warnings.is_due(self.now()) {
                let redact = self.candidate.context().redact_keys;
                telemetry::success_in_future(&self.key, redact, success.number - now_ms);
            }
            return Ok(sleep_until(next_ms));
        }
        let (mut last, written_ms) = attempt.as_ref().and_then(Attempt::parse).unwrap_or_default();
        if self.ticks.is_cron() && success.is_none() && attempt.is_none() {
            // Register the new job, so that its first tick is caught up even if no replica is
            // running at that time.
            last.tick_ms = first_read_ms;
            self.write_attempt(last).await?;
        }
        let count = if last.tick_ms == tick_ms { last.count } else { 0 };
        let is_before_job = last.count == 0 && tick_ms <= last.tick_ms && self.ticks.is_cron();
        // During a deploy, other replicas may have another schedule.
        let is_outdated = last.count > 0 && tick_ms < last.tick_ms;
        if is_before_job || is_outdated || count >= self.max_attempts {
            return Ok(sleep_until(next_ms));
        }
        let retry_ms = written_ms + millis(last.backoff());
        if count > 0 && now_ms < retry_ms {
            return Ok(sleep_until(retry_ms));
        }
        let (number, count) = (last.number + 2, count + 1);
        Ok(Next::Run(Attempt { number, tick_ms, count }))
    }

    async fn write_attempt(&self, attempt: Attempt) -> Result<(), LockError> {
        let written = unconstrained(self.write(self.attempt_record(attempt), REPLY_TIMEOUT)).await;
        written.map_err(|failure| failure.into_lock_error(&self.key))
    }

    fn attempt_record(&self, attempt: Attempt) -> NewRecord {
        let text = format!("{} {}", attempt.tick_ms, attempt.count);
        self.new_record(RecordKind::Attempt, attempt.number, text)
    }

    fn new_record(&self, kind: RecordKind, number: u64, text: String) -> NewRecord {
        NewRecord {
            kind,
            number,
            text,
            retention_ms: millis(self.period * 2 + RETENTION),
        }
    }

    fn write(&self, record: NewRecord, timeout: Duration) -> impl Future<Output = BackendResult<()>> + use<> {
        let (store, key) = (Arc::clone(&self.store), self.key.clone());
        let deadline = Deadline::after(&self.candidate.background, timeout);
        async move {
            let write = || store.write(key.name(), &record, deadline.left().min(REPLY_TIMEOUT));
            retry_transient(&deadline, write).await
        }
    }

    /// Writes a record, and then releases the lock, even if the write has failed. Both run in a
    /// background task, so that they go on if the job's future is dropped. Only the end of a
    /// shutdown cancels that task.
    async fn write_and_release(
        &self,
        record: NewRecord,
        timeout: Duration,
        handle: Option<LeaseHandle>,
    ) -> BackendResult<()> {
        let write = self.write(record, timeout);
        let task = self.candidate.background.spawn(async move {
            let written = write.await;
            drop(run::end(handle, Ok(())).await);
            written
        });
        unconstrained(task).await.unwrap_or(Ok(()))
    }

    /// Retries the write until shutdown, so that this replica never repeats the run.
    async fn record_success(&mut self, Attempt { tick_ms, .. }: Attempt, mut handle: Option<LeaseHandle>) {
        let context = Arc::clone(self.candidate.context());
        let timeout = self.options.ttl.unwrap_or(context.default_ttl).max(REPLY_TIMEOUT);
        let text = format!("{} {}", self.ticks.period_ms().unwrap_or(0), context.owner);
        loop {
            let (record, is_first) = (
                self.new_record(RecordKind::Success, tick_ms, text.clone()),
                handle.is_some(),
            );
            let Err(failure) = self.write_and_release(record, timeout, handle.take()).await else {
                return;
            };
            if is_first && let Some(suppressed) = context.warnings.admit(Warning::SuccessNotRecorded) {
                telemetry::success_not_recorded(&self.key, context.redact_keys, tick_ms, &failure.reason, suppressed);
            }
            let delay = self.candidate.back_off(&failure.reason);
            if until_shutdown(&context, delay).await.is_none() {
                return;
            }
        }
    }

    /// Logs and records a failed run. The backoff before the retry starts now.
    async fn record_failure(&mut self, mut attempt: Attempt, handle: Option<LeaseHandle>, error: &str) {
        let context = self.candidate.context();
        let (Attempt { tick_ms, count, .. }, key, redact) = (attempt, &self.key, context.redact_keys);
        if count < self.max_attempts {
            if let Some(suppressed) = context.warnings.admit(Warning::RunFailed) {
                telemetry::periodic_run_failed(key, redact, tick_ms, count, error, suppressed);
            }
        } else if let Some(suppressed) = context.warnings.admit(Warning::LastRunFailed) {
            telemetry::last_periodic_run_failed(key, redact, tick_ms, count, error, suppressed);
        }
        attempt.number += 1;
        // If the write fails, the backoff counts from the start of the attempt, as after a crash.
        drop(
            self.write_and_release(self.attempt_record(attempt), REPLY_TIMEOUT, handle)
                .await,
        );
        self.must_yield = true;
    }
}
