//! `every`: periodic jobs that succeed once per tick, on any one replica.
//!
//! A tick is a time at which the job is due. The server stores the schedule, the last tick that
//! succeeded, and the last attempt. Each replica sleeps until the next tick or the end of the
//! backoff, and then tries to acquire the lock. The replica that gets it checks the records again,
//! counts its attempt, runs the job, and records the outcome before it releases the lock.

use std::error::Error;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::FutureExt;
use tokio::task::unconstrained;

use super::attempt::{Attempt, AttemptState};
use super::decision::{Action, Facts, Next, Reason, decide};
use super::records::{RETENTION, Records};
use super::ticks::{InvalidTicks, Ticks};
use crate::backend::{
    BackendResult, Coverage, NewRecord, REPLY_TIMEOUT, Record, RecordBackend, RecordKind, retry_transient,
};
use crate::background::clock::BootInstant;
use crate::background::log_throttle::LogThrottle;
use crate::background::runtime::Deadline;
use crate::candidate::{Candidate, until_shutdown};
use crate::context::warnings::Warning;
use crate::duration::millis;
use crate::error::LockError;
use crate::error_text::{storable, with_sources};
use crate::hold::Hold;
use crate::hold::body::Body;
use crate::holder::Holder;
use crate::key::Key;
use crate::lease::handle::LeaseHandle;
use crate::options::{CallOptions, Caller, STANDBY_INTERVAL};
use crate::request::LockRequest;
use crate::telemetry;
use crate::telemetry::metrics::OverdueGauge;

/// The minimum and maximum interval at which a replica polls for the lock, unless it will be told
/// when the holder is done.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// How long a replica polls for the lock before it joins the lock's wait queue.
///
/// It polls first, because a process that is killed in the wait queue blocks the waiters behind it,
/// which could make a frequent job miss ticks. It joins the queue eventually, because polling alone
/// may never get a lock that other calls keep busy.
const MAX_POLLING: Duration = Duration::from_secs(10);
/// A sleeping replica reads the records again after this long, because clocks drift, and because an
/// operator's retry must start within a minute. In process, it sleeps on until they change.
const MAX_SLEEP: Duration = Duration::from_secs(50);
/// On a store without a clock, the replicas' clocks may differ by this much without a warning.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);
const INTERRUPTED: &str =
    "the run has no result: its process was killed, its future was dropped, or its lease was lost";

impl LockRequest {
    /// Limits how often [`every`](Self::every) or `cron` runs the job for one tick, across all
    /// replicas. The limit must be at least one. Default: attempts continue until the next tick is
    /// due.
    ///
    /// A run that crashes, or whose future is dropped, counts as an attempt. A run that
    /// [`shutdown`](crate::LockManager::shutdown) stops does not, so end a schedule with that.
    /// Neither does a run that fails after the shutdown has refused a call, which may be the cause.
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
    /// locks.lock("report").attempts_per_tick(3).every(hour, |_| send_report()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn attempts_per_tick(mut self, attempts: u32) -> Self {
        self.attempts = Some(attempts);
        self
    }

    /// Runs `job` once per `period`, on one of the replicas that call this method with the same
    /// key. A failed run is retried. Returns `Ok` when the manager shuts down.
    ///
    /// The argument of `job` is the *tick*, the time at which the run was due. Ticks are the
    /// multiples of `period` since 1970 by the server's clock, so the replicas' clocks and start
    /// times do not matter. The exception is a store [without a
    /// clock](crate::store::LockStore::now).
    ///
    /// ```
    /// # async fn delete_expired(_: std::time::SystemTime) -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(locks: lock_runtime::LockManager) {
    /// let minute = std::time::Duration::from_secs(60);
    /// tokio::spawn(locks.lock("sweep").every(minute, |tick| delete_expired(tick)));
    /// # }
    /// ```
    ///
    /// The future of `job` cannot borrow from `job` itself, as that of an `async move` closure
    /// does. To call a method, let the task own the service:
    ///
    /// ```
    /// # struct Service;
    /// # impl Service { async fn report(&self) -> std::io::Result<()> { Ok(()) } }
    /// # fn example(locks: lock_runtime::LockManager, service: std::sync::Arc<Service>, hour: std::time::Duration) {
    /// tokio::spawn(async move { locks.lock("report").every(hour, |_| service.report()).await });
    /// # }
    /// ```
    ///
    /// - When `every` starts, it runs the most recent tick, unless that tick has already succeeded.
    ///   Older ticks are skipped, and so are ticks that pass during a long run or an outage.
    /// - Runs overlap only after a lost lease, and no tick runs after a later one has succeeded. As
    ///   with [`run`](Self::run), `job` runs under the lock and is dropped if the lease is lost.
    /// - After an `Err`, a panic, a lost lease or a crash, some replica retries until the next tick
    ///   is due, or up to [`attempts_per_tick`](Self::attempts_per_tick). The backoff starts at
    ///   1 s, and doubles up to an hour. The lock is free in between. Failures are logged as
    ///   warnings, and `distributed-lock schedules` shows the last one, with its causes.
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
    /// These errors are returned before `job` is called, and also logged. An outage is not an
    /// error.
    ///
    /// - [`LockError::InvalidOption`] if this manager already runs a schedule with this key. To
    ///   replace a spawned schedule, abort its task, and await it.
    /// - [`LockError::InvalidOption`] if `period` is zero, over 100 years, or not a whole number of
    ///   milliseconds, or if `attempts_per_tick` is 0.
    /// - [`LockError::InvalidOption`] if the request has several keys, or sets
    ///   [`wait`](Self::wait), [`shared`](Self::shared), [`permits`](Self::permits),
    ///   [`reentrant`](Self::reentrant), [`hold_at_least`](Self::hold_at_least) or
    ///   [`continue_when_lost`](Self::continue_when_lost).
    /// - [`LockError::Unsupported`] with Redlock, which has no single clock, and with a store that
    ///   has no [values](crate::store::LockStore::get).
    /// - Any error of [`acquire`](Self::acquire) that waiting cannot fix.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, first the current run is dropped, then the lock is released. Once
    /// a run has returned `Ok`, its success is recorded even if the future is dropped.
    pub async fn every<F, E>(self, period: Duration, job: impl FnMut(SystemTime) -> F) -> Result<(), LockError>
    where
        F: Future<Output = Result<(), E>>,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        run(self, Ticks::every(period), job).await
    }
}

/// Runs the job until a shutdown.
pub(super) async fn run<F, E>(
    request: LockRequest,
    ticks: Result<Ticks, InvalidTicks>,
    job: impl FnMut(SystemTime) -> F,
) -> Result<(), LockError>
where
    F: Future<Output = Result<(), E>>,
    E: Into<Box<dyn Error + Send + Sync>>,
{
    let redact = request.manager.0.context.redact_keys;
    let ended = async { run_schedule(Schedule::new(request, ticks)?, job).await }.await;
    // The future is often spawned and never awaited.
    ended.inspect_err(|error| telemetry::stopped("a periodic job", error, redact))
}

async fn run_schedule<F, E>(mut schedule: Schedule, mut job: impl FnMut(SystemTime) -> F) -> Result<(), LockError>
where
    F: Future<Output = Result<(), E>>,
    E: Into<Box<dyn Error + Send + Sync>>,
{
    let context = Arc::clone(schedule.candidate.context());
    // Otherwise each tick would subscribe on the server again.
    let _subscribed = schedule.store.changes(schedule.key.name());
    loop {
        let (mut handle, mut attempt) = match until_shutdown(&context, schedule.next_run()).await {
            None | Some(Err(LockError::ShutDown { .. })) => return Ok(()),
            Some(next) => next?,
        };
        // A shutdown must wait until the outcome is recorded.
        handle.delay_shutdown();
        let Ok(mut locked) = Body::begin(handle.into(), &schedule.options) else {
            // The lease is lost, and no attempt has been recorded.
            continue;
        };
        // Store the job's result outside `body`. `Body::run` discards the body's output if the
        // lease has just expired, but a successful run must still be recorded.
        let (mut counted, mut outcome) = (None, None);
        let lost = {
            let body = pin!(async {
                // Record the attempt inside the body, so that a shutdown cannot stop the job
                // between this write and the start of the run.
                if counted
                    .insert(schedule.write_now(attempt.record(schedule.retention_ms())).await)
                    .is_err()
                {
                    return;
                }
                let time = UNIX_EPOCH + Duration::from_millis(attempt.tick_ms);
                let running = async { job(time).await.map_err(|error| with_sources(&*error.into())) };
                let caught = AssertUnwindSafe(running).catch_unwind().await;
                outcome = Some(caught.unwrap_or_else(|_| Err("the job panicked".to_owned())));
            });
            locked.run(body).await.err().and_then(|error| error.lost_reason())
        };
        let mut hold = locked.into_hold();
        match (counted, outcome) {
            (_, Some(Ok(()))) => schedule.record_success(attempt.tick_ms, hold).await,
            (_, outcome) if context.may_have_stopped_run(lost) => {
                if let Some(Err(error)) = outcome {
                    attempt.error = storable(&error);
                    schedule.log_failure(&attempt);
                }
                attempt.refund();
                schedule.record_end(attempt, hold).await;
            }
            (_, Some(Err(error))) => schedule.record_failure(attempt, hold, &error).await,
            (Some(Ok(())), None) => schedule.record_failure(attempt, hold, "the lease was lost").await,
            (Some(Err(LockError::Unavailable { reason, .. })), _) => {
                hold.release(None).await;
                until_shutdown(&context, schedule.candidate.back_off(&reason)).await;
            }
            (Some(Err(error)), _) => return Err(error),
            (None, _) => drop(hold.release(None).await),
        }
    }
}

/// Why a replica has not started a run.
enum Wait {
    For(Duration),
    /// The lock is held. If that is by another replica's run, this is the rest of its ttl.
    ForLock(Option<Duration>),
}

/// One replica's view of a periodic job.
struct Schedule {
    candidate: Candidate,
    options: CallOptions,
    store: Arc<dyn RecordBackend>,
    /// The key with the namespace.
    key: Key,
    ticks: Ticks,
    max_attempts: u32,
    started: BootInstant,
    /// `started` by the server's clock, once that has been read.
    started_ms: Option<u64>,
    /// The last tick that this replica knows to have succeeded, and who ran it. The server may not
    /// have that record, after an outage or a loss of data.
    success: Option<(u64, String)>,
    has_reported_difference: bool,
    overdue: OverdueGauge,
    /// The interval between the current tick and the next, as of the last read.
    period: Duration,
    next_tick: BootInstant,
    /// When this replica started polling for the lock. Reset to `None` when it gets the lock, or
    /// when no tick is due.
    polling_since: Option<BootInstant>,
    /// Set after a failed run. This replica then lets other replicas try first, because the job may
    /// fail only here.
    must_yield: bool,
    clock_warnings: LogThrottle,
}

impl Drop for Schedule {
    fn drop(&mut self) {
        self.candidate.context().schedules.lock().remove(self.key.as_str());
    }
}

impl Schedule {
    fn new(mut request: LockRequest, ticks: Result<Ticks, InvalidTicks>) -> Result<Self, LockError> {
        let max_attempts = request.attempts.take().unwrap_or(u32::MAX);
        let (manager, keys, options) = request.without_result()?;
        let options = options.periodic(&keys)?;
        let invalid = |option, reason| LockError::invalid_option(Some(keys.first()), option, reason);
        let ticks = ticks.map_err(|InvalidTicks { option, reason }| invalid(option, reason))?;
        if max_attempts == 0 {
            let reason = "a job with 0 attempts would never run; use at least 1";
            return Err(invalid("attempts_per_tick", reason.to_owned()));
        }
        let candidate = Candidate::new(manager, keys, &options)?;
        let mut key = candidate.key().clone();
        candidate.context().add_namespace(&mut key)?;
        let store = Arc::clone(candidate.context().capabilities.schedules(&key)?);
        // Schedules with one key share their records, so the success of one would count for both.
        if !candidate.context().schedules.lock().insert(key.as_str().to_owned()) {
            let reason = "this manager already runs a schedule with this key; give each schedule its own key, as in \
                `lock(\"sync:often\")` and `lock(\"sync:nightly\")`, and if their runs must not overlap, acquire a \
                common lock inside both jobs: `locks.lock(\"sync\").wait_forever().run(…)`";
            return Err(LockError::invalid_option(Some(&key), "key", reason));
        }
        Ok(Self {
            store,
            started: candidate.background.clock.now(),
            overdue: OverdueGauge::new(options.site.name),
            candidate,
            options,
            key,
            ticks,
            max_attempts,
            started_ms: None,
            success: None,
            has_reported_difference: false,
            period: Duration::ZERO,
            next_tick: BootInstant::NEVER,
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
        let (background, mut was_told) = (Arc::clone(&self.candidate.background), false);
        // Check for a shutdown on each iteration. After a shutdown, `sleep` returns immediately, so
        // the loop would otherwise spin without yielding.
        while !self.candidate.context().is_closed_to(Caller::Outside) {
            let changes = self.store.changes(self.key.name());
            // The end of a run is announced before its lock is released.
            let may_be_ending = std::mem::take(&mut was_told);
            let started = self.try_start().await;
            let changes = changes.filter(|changes| changes.coverage() != Coverage::OwnProcess);
            match (started, changes) {
                (Ok(Ok(run)), _) => return Ok(run),
                (Ok(Err(Wait::ForLock(Some(ttl)))), Some(mut changes)) if !may_be_ending => {
                    self.polling_since = None;
                    let end = self
                        .now()
                        .plus(ttl.clamp(POLL_INTERVAL.0, STANDBY_INTERVAL))
                        .min(self.next_tick);
                    was_told = background.timeout_at(end, changes.notified()).await.is_ok();
                }
                (Ok(Err(Wait::ForLock(_))), _) => {
                    background
                        .sleep(self.poll_interval().mul_f64(0.5 + fastrand::f64() / 2.0))
                        .await
                }
                (Ok(Err(Wait::For(delay))), changes) => {
                    let end = self.now().plus(delay);
                    background.sleep(delay.min(MAX_SLEEP)).await;
                    let sleeps_on = delay > MAX_SLEEP && self.candidate.context().capabilities.is_in_process;
                    if let Some(mut changes) = changes.filter(|_| sleeps_on) {
                        drop(background.timeout_at(end, changes.notified()).await);
                    }
                }
                (Err(LockError::Unavailable { reason, .. }), _) => {
                    self.overdue.set(true);
                    self.candidate.back_off(&reason).await;
                }
                (Err(error), _) => return Err(error),
            }
        }
        Err(LockError::ShutDown { key: None })
    }

    /// Acquires the lock if an attempt is due. Returns `Ok(Err(_))` if none is due or the lock is
    /// held.
    async fn try_start(&mut self) -> Result<Result<(LeaseHandle, Attempt), Wait>, LockError> {
        if let (Next::Sleep(_, delay), _) = self.read().await? {
            self.polling_since = None;
            return Ok(Err(Wait::For(delay)));
        }
        if std::mem::take(&mut self.must_yield) {
            return Ok(Err(Wait::For(self.poll_interval())));
        }
        let now = self.now();
        let options = match now.since(*self.polling_since.get_or_insert(now)) {
            polled if polled < MAX_POLLING => self.options,
            _ => self.options.waiting_forever(),
        };
        let mut handle = match self.candidate.acquire(&options).await {
            Err(error) if error.is_conflict() => {
                let run = error.holder().filter(|holder| holder.long_hold().is_tick);
                return Ok(Err(Wait::ForLock(run.map(Holder::remaining))));
            }
            acquired => acquired?,
        };
        self.polling_since = None;
        // Check the schedule again under the lock, because the previous holder may have just
        // completed this tick.
        let (next, mut last) = self.read().await?;
        if last.state == AttemptState::Running {
            INTERRUPTED.clone_into(&mut last.error);
        }
        match next {
            Next::Lock(Action::BackOff(delay)) | Next::Sleep(_, delay) => {
                drop(handle.release());
                return Ok(Err(Wait::For(delay)));
            }
            Next::Lock(Action::GiveUp) => {
                self.record_failure(last, handle.into(), INTERRUPTED).await;
                return Ok(Err(Wait::For(Duration::ZERO)));
            }
            Next::Lock(Action::Retry) => {
                if last.state == AttemptState::Running {
                    self.log_failure(&last);
                }
                last.retry();
            }
            Next::Lock(Action::Begin { tick_ms, covered_ms }) => {
                // Only now is it known that the previous tick gets no other attempt.
                if matches!(last.state, AttemptState::Running | AttemptState::Failed) {
                    self.log_last_failure(&last);
                }
                let context = self.candidate.context();
                let (_, first_ms) = self.ticks.around(covered_ms);
                if first_ms < tick_ms
                    && let Some(suppressed) = context.warnings.admit(Warning::TicksSkipped)
                {
                    telemetry::ticks_skipped(&self.key, context.redact_keys, first_ms, tick_ms, suppressed);
                }
                last.begin(tick_ms);
            }
        }
        Ok(Ok((handle, last)))
    }

    /// Asks the server whether an attempt is due.
    async fn read(&mut self) -> Result<(Next, Attempt), LockError> {
        let uptime_ms = millis(self.now().since(self.started));
        let deadline = Deadline::after(&self.candidate.background, REPLY_TIMEOUT);
        let records = unconstrained(Records::read(&*self.store, self.key.name(), &deadline)).await;
        let records = records.map_err(|failure| failure.into_lock_error(&self.key))?;
        let (now_ms, last) = (records.now_ms, records.attempt);
        let (tick_ms, next_ms) = self.ticks.around(now_ms);
        self.period = Duration::from_millis(next_ms - tick_ms);
        self.next_tick = self.now().plus(Duration::from_millis(next_ms - now_ms));
        let started_ms = *self.started_ms.get_or_insert(now_ms.saturating_sub(uptime_ms));
        let stored = records.success.map(|success| (success.number, success.text));
        let stored_ms = stored.as_ref().map_or(0, |(ms, _)| *ms);
        let ahead_ms = stored_ms.max(last.tick_ms).saturating_sub(now_ms);
        if ahead_ms > millis(MAX_CLOCK_SKEW) && self.clock_warnings.is_due(self.now()) {
            telemetry::tick_in_future(&self.key, self.candidate.context().redact_keys, ahead_ms);
        }
        if stored_ms > now_ms {
            return Ok((
                Next::Sleep(Reason::Paused, Duration::from_millis(next_ms - now_ms)),
                last,
            ));
        }
        // Restore the success before the schedule, or a new replica would catch up on the tick.
        match self.success.clone().filter(|(ms, _)| *ms <= now_ms) {
            Some((ms, owner)) if stored.as_ref().is_none_or(|stored| stored.0 < ms) => {
                self.write_now(self.new_record(RecordKind::Success, ms, owner)).await?;
            }
            _ => self.success = stored,
        }
        let since_ms = self.register(records.definition, started_ms, now_ms).await?;
        let next = decide(Facts {
            now_ms,
            latest_ms: tick_ms,
            next_ms,
            since_ms,
            waits_for_first_tick: self.ticks.waits_for_first_tick(),
            max_attempts: self.max_attempts,
            success_ms: self.success.as_ref().map(|(ms, _)| *ms),
            attempt: &last,
            attempt_ms: records.attempt_ms,
        });
        self.overdue.set(!matches!(next, Next::Sleep(Reason::Done, _)));
        Ok((next, last))
    }

    /// Stores this replica's schedule, and returns the time since which it applies. A cron job
    /// catches up on a tick after that time, even if no replica was running then.
    ///
    /// During a deploy, replicas overwrite each other's schedule. The one that stays writes last.
    async fn register(&mut self, stored: Option<Record>, started_ms: u64, now_ms: u64) -> Result<u64, LockError> {
        let own = self.ticks.definition();
        let (since_ms, must_write) = match stored {
            None => (started_ms, true),
            // Write the same record again before it expires.
            Some(stored) if stored.text == own => (stored.number, stored.written_ms + millis(RETENTION / 2) < now_ms),
            Some(stored) => {
                if !std::mem::replace(&mut self.has_reported_difference, true) {
                    telemetry::schedule_differs(&self.key, self.candidate.context().redact_keys, &own, &stored.text);
                }
                (started_ms.max(stored.number), true)
            }
        };
        if must_write {
            self.write_now(self.new_record(RecordKind::Definition, since_ms, own))
                .await?;
        }
        Ok(since_ms.min(started_ms))
    }

    async fn write_now(&self, record: NewRecord) -> Result<(), LockError> {
        let written = unconstrained(self.write(record, REPLY_TIMEOUT)).await;
        written.map_err(|failure| failure.into_lock_error(&self.key))
    }

    fn retention_ms(&self) -> u64 {
        millis(self.period * 2 + RETENTION)
    }

    fn new_record(&self, kind: RecordKind, number: u64, text: String) -> NewRecord {
        NewRecord {
            kind,
            number,
            text,
            retention_ms: self.retention_ms(),
            ends_run: kind == RecordKind::Success,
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
    async fn write_and_release(&self, record: NewRecord, timeout: Duration, mut hold: Hold) -> BackendResult<()> {
        let write = self.write(record, timeout);
        let task = self.candidate.background.spawn(async move {
            let written = write.await;
            hold.release(None).await;
            written
        });
        unconstrained(task).await.unwrap_or(Ok(()))
    }

    /// If the write fails, [`read`](Self::read) repeats it.
    async fn record_success(&mut self, tick_ms: u64, hold: Hold) {
        let context = self.candidate.context();
        let timeout = self.options.ttl.unwrap_or(context.default_ttl).max(REPLY_TIMEOUT);
        let record = self.new_record(RecordKind::Success, tick_ms, context.owner.to_string());
        self.success = Some((tick_ms, record.text.clone()));
        self.overdue.set(false);
        if let Err(failure) = self.write_and_release(record, timeout, hold).await
            && let Some(suppressed) = context.warnings.admit(Warning::SuccessNotRecorded)
        {
            telemetry::success_not_recorded(&self.key, context.redact_keys, tick_ms, &failure.reason, suppressed);
        }
    }

    /// Logs and records a failed run. The backoff before the retry starts now.
    async fn record_failure(&mut self, mut attempt: Attempt, hold: Hold, error: &str) {
        attempt.fail(error, self.max_attempts);
        if attempt.state == AttemptState::Ended {
            self.log_last_failure(&attempt);
        } else {
            self.log_failure(&attempt);
        }
        self.record_end(attempt, hold).await;
    }

    async fn record_end(&mut self, attempt: Attempt, hold: Hold) {
        let record = attempt.record(self.retention_ms());
        // If the write fails, the next replica treats the run as interrupted.
        drop(self.write_and_release(record, REPLY_TIMEOUT, hold).await);
        self.must_yield = true;
    }

    fn log_failure(&self, attempt: &Attempt) {
        let context = self.candidate.context();
        if let Some(suppressed) = context.warnings.admit(Warning::RunFailed) {
            let (key, redact) = (&self.key, context.redact_keys);
            telemetry::periodic_run_failed(key, redact, attempt.tick_ms, attempt.count, &attempt.error, suppressed);
        }
    }

    fn log_last_failure(&self, attempt: &Attempt) {
        let redact = self.candidate.context().redact_keys;
        telemetry::tick_failed(&self.key, redact, attempt.tick_ms, attempt.count, &attempt.error);
    }
}
