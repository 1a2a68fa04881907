//! [`Admission`]: the steps between leasing a job and starting the job's body. The job needs its
//! locks and a *slot*, which is the right to run one of the worker's `concurrency` bodies. A job
//! *parks* if its lock is held: the job waits for the lock, normally without a slot.
//!
//! ```text
//!  leased without a slot   leased with a slot
//!     │                       │
//!     ▼     gets a slot       ▼      has its locks              its result is sent
//!  Waiting ─────────────► Acquiring ───────────────► Running ──────────────────────► Finished
//!     ▲                       │
//!     └───────────────────────┘
//!      parks, gets no reply, or goes back to the queue
//! ```
//!
//! The job's [`JobLease`] can outlive the job's task. So the `JobLease`, and not the `Admission`,
//! stores everything that the server must be told about the job.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::attempts::Circumstances;
use super::job_lease::JobLease;
use super::slots::{Slot, Slots};
use crate::backend::jobs::{JobResult, LeasedJob, SettleReply};
use crate::backend::{BackendResult, BoxFuture};
use crate::call::attribute::Attribute;
use crate::error::{LockError, LostReason};
use crate::hold::Hold;
use crate::hold::body::Body;
use crate::hold::refusals::may_have_stopped_run;
use crate::job_id::JobId;
use crate::jobs::declare::run::{RunReport, Runner};
use crate::key::Key;
use crate::lease::Lease;
use crate::lease::state::{LeaseInner, Stop};
use crate::manager::LockManager;
use crate::options::{CallOptions, Caller, LeaseOptions, OnLost};
use crate::release::handle::LeaseHandle;
use crate::sync::Mutex;
use crate::telemetry::stuck::LONG_WAIT;

/// How long a job that holds its lock waits for a worker slot (the right to run a body), before the
/// job returns to the queue. A job frees its slot while waiting for its lock, so all slots may be
/// taken when the lock is granted. The wait is short, because the held lock blocks other callers.
const SLOT_TIMEOUT: Duration = Duration::from_millis(700);

/// A job frees its worker slot if the first attempt to acquire its lock takes this long. Otherwise,
/// jobs that wait for an unresponsive lock server could occupy all slots, and no other job could
/// run.
const FIRST_TRY_TIMEOUT: Duration = Duration::from_millis(700);

/// A job that has to stop waiting for a lock returns to the queue, and is due again after a quarter
/// of its age. These are the bounds of that delay, before jitter.
const MIN_RETURN_DELAY: Duration = Duration::from_millis(500);
const MAX_RETURN_DELAY: Duration = Duration::from_millis(7_500);

/// The state of one leased job in a worker. The job's task shares it with the worker's main loop.
pub(super) struct Admission {
    pub(super) job: LeasedJob,
    lease: JobLease,
    manager: LockManager,
    slots: Arc<Slots>,
    /// `None` while the job waits without a slot, and after the job's result has been sent.
    slot: Mutex<Option<Slot>>,
    /// `Some` once the body may start. The job's task sets this field, and the worker's main loop
    /// uses it to stop the body.
    run: Mutex<Option<Run>>,
}

#[derive(Clone)]
struct Run {
    /// The lease of the job's locks.
    lock: Lease,
    on_lost: OnLost,
    /// True if the worker was shutting down, and told the body to stop at the end of the grace
    /// period, while the lease in `lock` was still valid.
    is_stopped: bool,
    /// True if the job must not be retried: the function's `retry_if` predicate returned false for
    /// the body's error, and the lease in `lock` was still valid afterwards.
    has_permanent_error: bool,
}

impl Run {
    fn loss(&self) -> Option<LostReason> {
        if self.is_stopped {
            return Some(LostReason::Shutdown);
        }
        self.lock.inners().find_map(|lease| lease.snapshot().validity.loss())
    }

    /// Returns true if a body with `on_lost = "continue"` has noticed that it was told to stop.
    /// Such a body may return `Ok` with its work unfinished, so `Ok` does not prove a success.
    fn has_given_up(&self) -> bool {
        let has_noticed = |lease: &LeaseInner| matches!(lease.snapshot().stop, Stop::Noticed(_));
        !self.on_lost.drops_body() && self.lock.inners().any(has_noticed)
    }
}

/// Whether a job got its first lock at once, or was "parked": it had to wait for another holder.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Arrival {
    AtOnce,
    AfterParking,
}

impl Admission {
    pub(super) fn new(
        job: LeasedJob,
        lease: JobLease,
        manager: LockManager,
        slots: Arc<Slots>,
        slot: Option<Slot>,
    ) -> Self {
        Self {
            job,
            lease,
            manager,
            slots,
            slot: Mutex::new(slot),
            run: Mutex::new(None),
        }
    }

    pub(super) fn has_slot(&self) -> bool {
        self.slot.lock().is_some()
    }

    /// Returns a clone of `self.run`, so that callers do not hold the mutex while they use the
    /// lease in `Run::lock`. The lease's methods can wake tasks or log, which must not happen under
    /// the mutex.
    fn run(&self) -> Option<Run> {
        self.run.lock().clone()
    }

    fn free_slot(&self) {
        let slot = self.slot.lock().take();
        drop(slot);
    }

    async fn free_slot_after(&self, delay: Duration) -> Infallible {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        self.free_slot();
        pending().await
    }

    async fn begin(&self, top: &Attribute, lower: &mut [Attribute]) -> Result<Body, RunReport> {
        for attribute in lower.iter() {
            attribute.check()?;
        }
        let options = top.options.for_job(self.job.age).with_job_ttl(self.lease.ttl());
        let (lock, arrival) = self.acquire_top(top.only_key()?, options).await?;
        let slot_timeout = slot_timeout(&lock.inner().options);
        let mut hold = Hold::from(lock);
        if let Err(report) = self.acquire_rest(lower, &mut hold, arrival, slot_timeout).await {
            hold.release_in_background();
            return Err(report);
        }
        // A shutdown of the worker or the manager can begin at any time, and must not overlook a
        // body that is just starting. So record the start first, and check for a shutdown
        // afterwards. Then either this job sees the shutdown and does not run, or the shutdown sees
        // the started job.
        self.lease.count_as_started();
        if let Some(lease) = hold.lease() {
            debug_assert!(self.has_slot() && !self.has_started(), "a job starts once, in a slot");
            *self.run.lock() = Some(Run {
                lock: lease.clone(),
                on_lost: options.on_lost,
                is_stopped: false,
                has_permanent_error: false,
            });
        }
        if self.is_worker_stopping() {
            let report = self.returned();
            hold.release_in_background();
            return Err(report);
        }
        if self.job.has_stalled() {
            super::telemetry::repeated(&self.manager.0.context, &self.job);
        }
        match Body::begin(hold, &options) {
            Ok(body) => Ok(body),
            Err(lost) if lower.is_empty() => Err(lost.into()),
            Err(_) => Err(self.returned()),
        }
    }

    /// Gets what a job still needs once it holds the lock of its function's first lock attribute: a
    /// worker slot, and the locks of the other attributes (`lower`). Where needed, also asks the
    /// server to confirm that this worker still has the right to run the job (the job lease).
    async fn acquire_rest(
        &self,
        lower: &mut [Attribute],
        hold: &mut Hold,
        arrival: Arrival,
        slot_timeout: Duration,
    ) -> Result<(), RunReport> {
        let job = &self.job;
        let was_parked = arrival == Arrival::AfterParking;
        self.acquire_slot(slot_timeout).await?;
        if !lower.is_empty() {
            // If the job had to wait for its first lock (`was_parked`), the server still lists the
            // job as waiting. The job now occupies a worker slot, so report it as started.
            //
            // Exception: a suspect job (one that may have crashed earlier workers) loses an attempt
            // if its worker crashes after that report. None of the job's code runs during the lock
            // waits below, so a suspect job reports its start only after those waits.
            if was_parked && !job.is_suspect() {
                self.confirm_start().await?;
            }
            self.acquire_all_lower(lower, hold).await?;
        }
        // This worker may have lost its job lease (its right to run the job): the job may have been
        // cancelled while waiting for its lock, or the job lease may be old enough to have expired.
        // Another worker may then have run this job, or the next job with the same lock key. So in
        // both cases, ask the server to confirm the job lease, now that we hold the lock.
        let may_be_gone = was_parked || !self.lease.is_fresh();
        // `confirm_start` checks with the server that this worker may still run the job, and
        // records the start there. Besides a job that `may_be_gone`, two kinds of job need that
        // request:
        // - A job whose lease expired on an earlier worker (`has_stalled`). That worker may have
        //   reported a success since. Also, if the job keeps crashing workers, the server counts a
        //   crash as an attempt only after a recorded start.
        // - A job with the option `coalesce`. The server merges identical calls into the job, and
        //   must stop doing so once the job starts.
        if may_be_gone || job.has_stalled() || job.coalesces {
            self.confirm_start().await?;
        }
        Ok(())
    }

    async fn acquire_top(&self, computed: Key, options: CallOptions) -> Result<(LeaseHandle, Arrival), RunReport> {
        let job = &self.job;
        // `computed` is the lock key as this worker derives it. The code that enqueued the job may
        // have derived another key, from context that the worker lacks, such as a task-local
        // tenant. So lock the key that was stored with the job (`job.group`).
        let key = Key::from(&job.group);
        if computed != key {
            super::telemetry::other_key(&self.manager.0.context, job, &computed);
        }
        // First try the lock without waiting. This try fails if other callers are already waiting
        // for the lock. So a backlog of queued jobs cannot starve code that calls the function
        // directly.
        let at_once = options.wait(Duration::ZERO);
        let first_try = tokio::select! {
            biased;
            tried = self.manager.acquire(key.clone(), &at_once) => tried,
            never = self.free_slot_after(FIRST_TRY_TIMEOUT) => match never {},
        };
        match first_try {
            Ok(lock) => Ok((lock, Arrival::AtOnce)),
            Err(error) if error.is_conflict() => {
                let lock = self.wait_for_lock(key, options.wait_forever()).await?;
                Ok((lock, Arrival::AfterParking))
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn acquire_slot(&self, limit: Duration) -> Result<(), RunReport> {
        if self.has_slot() {
            return Ok(());
        }
        let Ok(Some(slot)) = timeout(limit, self.slots.acquire(&self.job)).await else {
            return Err(RunReport::Returned(JobResult::NoSlot));
        };
        *self.slot.lock() = Some(slot);
        Ok(())
    }

    async fn acquire_all_lower(&self, lower: &mut [Attribute], hold: &mut Hold) -> Result<(), RunReport> {
        // A job is "suspect" if it may have crashed earlier workers, and a worker runs only one
        // suspect job at a time. If this job is suspect, its lock waits below could hold up all
        // other suspect jobs for a long time. So let those jobs run until this job has its locks.
        if let Some(slot) = &mut *self.slot.lock() {
            slot.admit_other_suspects();
        }
        for attribute in lower {
            self.acquire_lower(attribute, hold).await?;
        }
        if self.job.is_suspect()
            && let Some(slot) = &mut *self.slot.lock()
            && !self.slots.exclude_other_suspects(slot)
        {
            return Err(self.returned());
        }
        Ok(())
    }

    /// Acquires the locks of `attribute`, which is the second or a later lock attribute of the
    /// job's function. If the wait ends without the locks, the job has not failed: it returns to
    /// the queue, and uses no attempt.
    async fn acquire_lower(&self, attribute: &mut Attribute, hold: &mut Hold) -> Result<(), RunReport> {
        attribute.options = attribute.options.below_job().with_job_ttl(self.lease.ttl());
        let keys = Vec::from_iter(attribute.all_keys().cloned());
        let function = attribute.options.site.function;
        let warn = |keys: &[Key]| super::telemetry::lower_lock_busy(&self.manager.0.context, &self.job, keys, function);
        let warn_if_long = async {
            sleep(LONG_WAIT).await;
            warn(&keys);
            pending::<Infallible>().await
        };
        let limit = hold.lease().and_then(lower_timeout).unwrap_or(Duration::MAX);
        // With `on_unavailable = "run"`, a call runs even if a lock's server is down, and
        // `acquire_into` adds the skipped locks to this list. A queued function cannot have that
        // option, so the list stays empty.
        let mut unlocked = Vec::new();
        // All branches are cancel safe.
        let acquired = tokio::select! {
            biased;
            () = self.lease.recalled() => return Err(self.returned()),
            acquired = timeout(limit, attribute.acquire_into(hold, &mut unlocked)) => acquired,
            never = warn_if_long => match never {},
        };
        match acquired.map(|acquired| acquired.map_err(|reason| reason.into_error())) {
            Ok(Ok(())) => return Ok(()),
            _ if self.is_worker_stopping() => {}
            Ok(Err(LockError::Conflict { key, .. })) => warn(&[key]),
            Ok(Err(LockError::Lost { .. })) | Err(_) => warn(&keys),
            Ok(Err(error)) => return Err(error.into()),
        }
        Err(self.returned())
    }

    async fn confirm_start(&self) -> Result<(), RunReport> {
        if self.lease.start().await? {
            Ok(())
        } else {
            Err(self.returned())
        }
    }

    fn is_worker_stopping(&self) -> bool {
        self.lease.is_worker_stopping() || self.manager.0.context.is_closed_to(Caller::Outside)
    }

    /// Waits for the job's lock as a call with `on_conflict = "retry"` does. Meanwhile the job is
    /// parked: the server lists it as waiting, and it normally occupies no worker slot.
    async fn wait_for_lock(&self, key: Key, options: CallOptions) -> Result<LeaseHandle, RunReport> {
        // A job normally frees its worker slot while it waits for its lock. But a busy worker may
        // then never have a free slot when the lock is granted, and the job would starve.
        // `missed_slots` counts how many times in a row this job got its lock but no slot. After
        // one miss, the job keeps its slot for the first second of the wait. Each further miss
        // doubles that time.
        let keeps_slot = match self.job.missed_slots {
            0 => Duration::ZERO,
            misses => Duration::from_secs(2_u64.saturating_pow(misses - 1)),
        };
        // All branches are cancel safe.
        tokio::select! {
            biased;
            never = self.free_slot_after(keeps_slot) => match never {},
            recalled = self.lease.park(&self.job.group) => Err(recalled.map_or_else(RunReport::from, |()| self.returned())),
            lock = self.manager.acquire(key, &options) => Ok(lock?),
        }
    }

    /// Returns the report of a job that goes back to the queue without using an attempt.
    fn returned(&self) -> RunReport {
        if self.is_worker_stopping() {
            return RunReport::Returned(JobResult::HandedBack);
        }
        let delay = with_jitter((self.job.age / 4).clamp(MIN_RETURN_DELAY, MAX_RETURN_DELAY));
        RunReport::Returned(JobResult::Postponed { delay, error: None })
    }

    pub(super) fn has_started(&self) -> bool {
        self.run.lock().is_some()
    }

    /// Tells the job's body to stop, because the worker is shutting down. Returns true if the
    /// caller must wait for the job's task instead of aborting the task. An abort could skip the
    /// user's `compensate` function, or keep the task from recording that the body has failed or
    /// has committed a transaction.
    pub(super) fn stop(&self) -> bool {
        let Some(Run { lock, on_lost, .. }) = self.run() else {
            return false;
        };
        let is_held = lock.is_held();
        if let Some(run) = &mut *self.run.lock() {
            run.is_stopped = is_held;
        }
        for lease in lock.inners() {
            lease.stop(LostReason::Shutdown);
        }
        match on_lost {
            OnLost::Compensate => true,
            _ if self.lease.has_succeeded() => false,
            // If the lock was no longer held, the body has already returned or is being dropped.
            // Return true in that case, so that the job's task gets time to store the outcome.
            OnLost::Abort => !is_held,
            // With this policy, a body keeps running after it loses its lock. But if the lock was
            // released and not lost, the body has returned. In that case, the caller must wait for
            // the job's task, so that the task can store the result.
            OnLost::Continue => !is_held && self.loss().is_none(),
        }
    }

    fn loss(&self) -> Option<LostReason> {
        self.run()?.loss()
    }

    pub(super) fn circumstances(&self) -> Circumstances {
        let run = self.run();
        let loss = run.as_ref().and_then(Run::loss);
        let lock = run.as_ref().map(|run| &run.lock);
        Circumstances {
            is_worker_stopping: self.is_worker_stopping(),
            was_interrupted: loss == Some(LostReason::Shutdown) && !self.lease.has_succeeded(),
            may_be_due_to_shutdown: may_have_stopped_run(&self.manager.0.context, lock, loss),
            has_permanent_error: run.is_some_and(|run| run.has_permanent_error),
            ..Circumstances::default()
        }
    }

    /// Stores the job's result on the server. Frees the worker slot before the reply arrives, so
    /// that the worker can ask for its next job in the same round trip.
    pub(super) async fn settle(&self, result: JobResult) -> BackendResult<SettleReply> {
        let reply = self.lease.settle(result);
        self.free_slot();
        reply.await
    }
}

impl Runner for Admission {
    fn id(&self) -> JobId {
        JobId(self.job.id)
    }

    fn acquire<'a>(&'a self, top: &'a Attribute, lower: &'a mut [Attribute]) -> BoxFuture<'a, Result<Body, RunReport>> {
        Box::pin(self.begin(top, lower))
    }

    fn record_success(&self) {
        if !self.run().is_some_and(|run| run.has_given_up()) {
            self.lease.record_success();
        }
    }

    fn record_permanent_error(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(Run { lock, .. }) = self.run() else { return };
            // The body has failed with an error that should not be retried. But the real cause may
            // be that the lock was lost unnoticed: for example, a database rejected a stale fencing
            // token. Such a job must be retried. So count the error as permanent only if the lock's
            // lease can still be extended. While the lock server is unavailable, keep trying. The
            // loop ends at the latest when the lease expires.
            let mut extended = lock.extend().await;
            while extended.as_ref().is_err_and(LockError::is_unavailable) {
                extended = lock.extend().await;
            }
            if let Some(run) = &mut *self.run.lock() {
                run.has_permanent_error = extended.is_ok();
            }
        })
    }
}

/// Returns the longest time for which a lease can be held: `max_hold` if the lease is renewed, and
/// otherwise its ttl. Returns `None` if there is no limit.
///
/// A job holds its first lock while waiting for a worker slot and for its other locks. If those
/// waits used up the first lock's lifetime, the body would be stopped early, and the job would lose
/// an attempt. So callers limit those waits to a fraction of the returned time.
fn fixed_lifetime(lease: &LeaseOptions) -> Option<Duration> {
    if lease.renew_every.is_some() {
        lease.max_hold
    } else {
        Some(lease.ttl)
    }
}

fn slot_timeout(lease: &LeaseOptions) -> Duration {
    fixed_lifetime(lease).map_or(SLOT_TIMEOUT, |lifetime| SLOT_TIMEOUT.min(lifetime / 10))
}

/// Returns how long a job that already holds the leases `upper` may still wait for its next lock. A
/// lease has a fixed lifetime if it has `max_hold` or is not renewed. The wait may use only the
/// first half of that lifetime, so that the body has time to run. Returns `None` if no lease in
/// `upper` has a fixed lifetime.
fn lower_timeout(upper: &Lease) -> Option<Duration> {
    let left = |lease: &LeaseInner| Some((fixed_lifetime(&lease.options)? / 2).saturating_sub(lease.held_for()));
    upper.inners().filter_map(left).min()
}

/// Lengthens `delay` randomly, to spread out the retries of jobs.
pub(super) fn with_jitter(delay: Duration) -> Duration {
    delay.mul_f64(1.0 + fastrand::f64())
}
