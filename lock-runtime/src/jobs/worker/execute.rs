//! Runs one leased job: decodes its payload, runs its function, and stores the result.

use std::collections::HashSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tracing::{Instrument, Span};

use super::super::attempt::{JobRun, RunReport};
use super::super::job::FailureReason;
use super::super::job_lease::JobLease;
use super::super::payload::{Payload, Undecodable};
use super::super::registry::Functions;
use super::super::telemetry;
use super::WorkerState;
use super::lock_watches::LockWatches;
use crate::backend::jobs::{JobResult, LeasedJob, MAX_RETRY_DELAY, MAX_UNSUPPORTED_TIME, SettleReply, retry_delay};
use crate::error::{LockError, LostReason, panic_message, storable};
use crate::manager::LockManager;
use crate::sync::Mutex;

/// A job that waits for its lock starts early when the worker sees that the lock is free. If
/// another caller takes the lock first, the worker waits a random time in this range before it
/// watches the lock again.
const RETRY_DELAY_MS: Range<u64> = 20..100;
/// How long a suspect job is postponed while this worker runs another one. A job is suspect if a
/// worker has died while holding it.
const SUSPECT_DELAY: Duration = Duration::from_millis(500);
const NO_MESSAGE: &str = "the job panicked without a message";
const SUSPECT_ERROR: &str = "this job may have crashed a worker, because its `job_ttl` expired in an earlier run; a \
    worker runs only one such job at a time";

pub(crate) struct WorkerContext {
    pub(crate) manager: LockManager,
    pub(super) functions: Functions,
    pub(in crate::jobs) state: WorkerState,
    pub(super) watches: Arc<LockWatches>,
    /// The unsupported functions that this worker has already warned about.
    pub(super) reported_functions: Mutex<HashSet<String>>,
    /// Locked while a job runs that may have crashed a worker. If two such jobs ran together, a
    /// crash caused by one would also use up an attempt of the other.
    pub(super) suspect: tokio::sync::Mutex<()>,
}

impl WorkerContext {
    pub(super) fn supports(&self, payload: &str) -> bool {
        let supports = || {
            let payload = Payload::decode(payload).ok()?;
            let function = self.functions.get(&payload.function)?;
            function.check(&payload.arguments, &self.state).ok()
        };
        // Deserializing the arguments runs user code, which can panic.
        catch_unwind(AssertUnwindSafe(supports)).ok().flatten().is_some()
    }

    fn report_unsupported(&self, function: &str, reason: &str) {
        if self.reported_functions.lock().insert(function.to_owned()) {
            telemetry::unsupported(function, reason, self.manager.0.context.redact_keys);
        }
    }
}

/// Runs a job and stores the result.
///
/// If this future is dropped, the body is dropped first, then the lock is released, and finally the
/// job is returned to the queue.
pub(super) async fn run_job(context: Arc<WorkerContext>, lease: JobLease, job: LeasedJob) {
    let Ok(_alone) = job.is_suspect.then(|| context.suspect.try_lock()).transpose() else {
        let result = JobResult::Postponed {
            delay: with_jitter(SUSPECT_DELAY),
            for_lock: false,
            error: Some(SUSPECT_ERROR.to_owned()),
        };
        return finish(&context, &lease, &job, None, result).await;
    };
    let payload = match Payload::decode(&job.payload) {
        Ok(payload) => payload,
        Err(undecodable) => {
            let result = match undecodable {
                Undecodable::Newer(reason) => JobResult::unsupported(FailureReason::Unreadable, &reason),
                Undecodable::Broken(reason) => JobResult::dead(FailureReason::Unreadable, &reason),
            };
            return finish(&context, &lease, &job, None, result).await;
        }
    };
    let run = telemetry::run_span(&context.manager, &payload, &job);
    let work = async {
        let Some(function) = context.functions.get(&payload.function) else {
            let reason = format!(
                "the worker has no queued function `{0}`; deploy a worker that has it, or add `formerly = \"{0}\"` if \
                 it was renamed",
                payload.function
            );
            context.report_unsupported(&payload.function, &reason);
            let result = JobResult::unsupported(FailureReason::UnknownFunction, &reason);
            return finish(&context, &lease, &job, Some(&run), result).await;
        };
        let job_run = JobRun::new(&context, function, payload.arguments, lease);
        let running = AssertUnwindSafe((function.run)(job_run.clone())).catch_unwind();
        let result = match running.await {
            Ok(()) => JobResult::of(job_run.take_report(), &context, &payload.function, &job),
            Err(panic) => JobResult::again(
                FailureReason::Panicked,
                &job,
                panic_message(&*panic).unwrap_or(NO_MESSAGE),
            ),
        };
        let result = match result {
            // The shutdown may be the cause of an error or a panic.
            JobResult::Retry { .. } if job_run.was_shut_down() => JobResult::HandedBack,
            result => result,
        };
        finish(&context, job_run.lease(), &job, Some(&run), result).await;
    };
    work.instrument(run.clone()).await;
}

/// The maximum retry delay for a job that could not start because of an error, such as an outage.
/// It is short, so that the job starts soon after the outage ends.
const MAX_OUTAGE_DELAY: Duration = Duration::from_secs(2);

impl JobResult {
    fn dead(cause: FailureReason, error: &str) -> Self {
        Self::Dead {
            cause: cause.name().to_owned(),
            error: storable(error),
        }
    }

    fn unsupported(cause: FailureReason, error: &str) -> Self {
        Self::Unsupported {
            cause: cause.name().to_owned(),
            error: storable(error),
        }
    }

    /// Reschedules a job whose body did not start, without using up an attempt.
    fn postponed(job: &LeasedJob, error: &LockError) -> Self {
        let mut delay = retry_delay(job.delay, job.attempts_made);
        // `for_lock` makes the worker watch `job.group`, the key stored with the job, for a
        // release. That only helps if the conflict was on this key. It may be on another key if a
        // deploy changed how the key is computed.
        let for_lock = error.is_conflict() && error.key().is_some_and(|key| key.as_str() == job.group);
        if for_lock {
            // The longer the job has waited for this holder, the less often it is retried, because
            // each retry occupies a worker slot. The job still starts early when its lock is free.
            let held = error.holder().and_then(|holder| holder.since()?.elapsed().ok());
            delay = delay.max((job.age.min(held.unwrap_or(job.age)) / 2).min(MAX_RETRY_DELAY));
        } else if !error.is_conflict() {
            delay = delay.min(MAX_OUTAGE_DELAY);
        }
        Self::Postponed {
            delay: with_jitter(delay),
            for_lock,
            error: (!for_lock).then(|| storable(&error.to_string())),
        }
    }

    /// Schedules a retry of the job. If this was its last attempt, the job becomes a dead letter
    /// with `cause` instead.
    fn again(cause: FailureReason, job: &LeasedJob, error: &str) -> Self {
        Self::Retry {
            delay: with_jitter(retry_delay(job.delay, job.attempts_made)),
            cause: cause.name().to_owned(),
            error: storable(error),
        }
    }

    fn of(report: Option<RunReport>, context: &WorkerContext, function: &str, job: &LeasedJob) -> Self {
        match report {
            Some(RunReport::Ended(Ok(()))) => Self::Done,
            Some(RunReport::Ended(Err(error))) => Self::again(FailureReason::Failed, job, &error),
            // The run could not deserialize the arguments, but `supports` now can. Count a failed
            // attempt instead of reporting the job as unsupported. Otherwise this worker would find
            // that it supports the job, and could lease it again forever.
            Some(RunReport::Unreadable(unreadable)) if context.supports(&job.payload) => {
                Self::again(FailureReason::Exhausted, job, &unreadable.reason)
            }
            Some(RunReport::Unreadable(unreadable)) => {
                context.report_unsupported(function, &unreadable.reason);
                Self::unsupported(unreadable.cause, &unreadable.reason)
            }
            // The job lease expired before the body started, so another worker may have the job by
            // now. Report `Postponed`, so that this run does not count as an attempt.
            Some(RunReport::Superseded) => Self::Postponed {
                delay: job.delay,
                for_lock: true,
                error: Some("the worker's job lease (`job_ttl`) expired before the body started".to_owned()),
            },
            Some(RunReport::Refused(error)) => Self::refused(&error, job),
            Some(RunReport::Lost(reason)) => Self::again(
                FailureReason::Exhausted,
                job,
                &format!("the lease on the job's lock was lost ({reason})"),
            ),
            None => Self::again(FailureReason::Failed, job, "the job's function ended without a result"),
        }
    }

    fn refused(error: &LockError, job: &LeasedJob) -> Self {
        match error {
            LockError::ShutDown { .. }
            | LockError::Lost {
                reason: LostReason::Shutdown,
                ..
            } => Self::HandedBack,
            // The job was started ahead of its scheduled time because its lock was free, but
            // another caller took the lock first. Return the job to the queue with its schedule
            // unchanged.
            LockError::Conflict { key, .. } if key.as_str() == job.group && !job.early.is_zero() => Self::HandedBack,
            error if error.is_conflict() || error.is_unavailable() || error.is_lost() => Self::postponed(job, error),
            // Postpone the job until it is `MAX_UNSUPPORTED_TIME` old: a worker with another
            // version or configuration may accept the option.
            LockError::InvalidOption { .. } if job.age < MAX_UNSUPPORTED_TIME => Self::postponed(job, error),
            error => Self::dead(FailureReason::Refused, &error.to_string()),
        }
    }
}

/// Lengthens `delay` randomly, to spread out the retries of jobs.
fn with_jitter(delay: Duration) -> Duration {
    delay.mul_f64(1.0 + fastrand::f64())
}

async fn finish(context: &WorkerContext, lease: &JobLease, job: &LeasedJob, run: Option<&Span>, result: JobResult) {
    match lease.settle(result.clone()).await {
        Ok(reply) => {
            telemetry::run_settled(run, job, &result, reply, &context.manager.0.context);
            // A job that only waits for its lock starts early when that lock is released.
            let delay_ms = match (reply, &result) {
                (SettleReply::Settled, JobResult::Postponed { error: None, .. }) => 0,
                (SettleReply::Settled, JobResult::HandedBack) if !job.early.is_zero() => fastrand::u64(RETRY_DELAY_MS),
                _ => return,
            };
            context
                .watches
                .watch(job.id, &job.group, Duration::from_millis(delay_ms));
        }
        Err(failure) => telemetry::not_settled(&context.manager.0.context, job, &failure.reason),
    }
}
