//! The spans and events of a worker.

use tracing::{Span, debug, error, info_span, warn};
use uuid::Uuid;

use crate::backend::jobs::{JobResult, LeasedJob, SettleReply};
use crate::context::ManagerContext;
use crate::context::warnings::Warning;
use crate::duration::millis;
use crate::jobs::declare::payload::Payload;
use crate::key::Key;
use crate::manager::LockManager;
use crate::telemetry::redaction::{shown, unless_redacted};

pub(super) fn run_span(manager: &LockManager, payload: &Payload, job: &LeasedJob) -> Span {
    let key = Key::from(job.group.as_str());
    let span = info_span!(
        "job",
        key = %shown(&key, manager.0.context.redact_keys),
        function = payload.function,
        ticket = %job.id,
        attempt = job.attempts_made + 1,
        age_ms = millis(job.age),
        outcome = tracing::field::Empty,
    );
    if let Some(propagation) = &manager.0.context.queue.propagation
        && !payload.trace.is_empty()
    {
        propagation.extract(&payload.trace, &span);
    }
    span
}

/// Logs how a run of a job ended, and records the outcome in the run's span, `run`. There is no
/// span if the job's payload could not be decoded.
pub(super) fn run_settled(
    run: Option<&Span>,
    job: &LeasedJob,
    result: &JobResult,
    settled: SettleReply,
    context: &ManagerContext,
) {
    let ticket = job.id;
    let shown_error = |error| unless_redacted(error, context.redact_keys);
    let outcome = match (settled, result) {
        (SettleReply::NotLeased, JobResult::Done) => {
            debug!(%ticket, "job done, but this worker no longer held the job lease");
            "done"
        }
        (SettleReply::NotLeased, JobResult::Retry { .. } | JobResult::Dead { .. }) => {
            if let Some(suppressed) = context.warnings.admit(Warning::JobLeaseExpired) {
                warn!(%ticket, suppressed, "the job's lease (`job_ttl`) expired while the job was running; another \
                    worker may run the same job again");
            }
            "superseded"
        }
        (_, JobResult::Done) => {
            debug!(%ticket, "job done");
            "done"
        }
        (_, JobResult::Unsupported { cause, error }) => {
            debug!(%ticket, cause, error = shown_error(error), "this worker cannot run the job, and leaves it to other workers");
            "unsupported"
        }
        (_, JobResult::HandedBack | JobResult::NoSlot | JobResult::Postponed { error: None, .. }) => {
            debug!(%ticket, "job handed back to the queue");
            "handed back"
        }
        (
            _,
            JobResult::Postponed {
                delay,
                error: Some(error),
            },
        ) => {
            if let Some(suppressed) = context.warnings.admit(Warning::JobNotStarted) {
                warn!(%ticket, delay_ms = millis(*delay), error = shown_error(error), suppressed, "job could not \
                    start, and will be retried");
            }
            "again"
        }
        (_, JobResult::Dead { cause, error }) => {
            error!(%ticket, cause, error = shown_error(error), "job became a dead letter; see `distributed-lock queue`");
            "dead"
        }
        (SettleReply::Exhausted, JobResult::Retry { cause, error, .. }) => {
            error!(%ticket, cause, error = shown_error(error), attempts = job.max_attempts, "job became a dead letter; see `distributed-lock queue`");
            "dead"
        }
        (_, JobResult::Retry { delay, error, .. }) => {
            if let Some(suppressed) = context.warnings.admit(Warning::JobFailed) {
                warn!(%ticket, delay_ms = millis(*delay), error = shown_error(error), suppressed, "job failed and will \
                    be retried; later jobs with the same key are blocked in the meantime");
            }
            "again"
        }
    };
    if let Some(run) = run {
        run.record("outcome", outcome);
    }
}

pub(super) fn failed_in_shutdown(context: &ManagerContext, job: &LeasedJob, error: &str) {
    if let Some(suppressed) = context.warnings.admit(Warning::JobFailed) {
        let error = unless_redacted(error, context.redact_keys);
        warn!(ticket = %job.id, error, suppressed, "a shutdown has interrupted the job; it uses no attempt, and will \
            run again");
    }
}

pub(super) fn repeated(context: &ManagerContext, job: &LeasedJob) {
    if let Some(suppressed) = context.warnings.admit(Warning::JobLeaseExpired) {
        warn!(ticket = %job.id, suppressed, "the job runs again, because a worker has stopped without its result");
    }
}

pub(super) fn not_settled(context: &ManagerContext, job: &LeasedJob, reason: &str) {
    if let Some(suppressed) = context.warnings.admit(Warning::JobNotSettled) {
        warn!(ticket = %job.id, reason, suppressed, "could not save the outcome of a job; the job may run again after \
            `job_ttl` expires");
    }
}

/// Logs jobs that the backend itself turned into dead letters, because their worker stopped during
/// the last attempt or no worker could run them.
pub(super) fn dead_lettered(tickets: &[Uuid]) {
    for ticket in tickets {
        error!(%ticket, "job became a dead letter: either its worker stopped during the last attempt, or no worker \
            could run the job; see `distributed-lock queue`");
    }
}

pub(super) fn evicted(dead_letters: u64) {
    error!(
        dead_letters,
        "Redis evicted part of the job queue to free memory; unrecoverable jobs are now dead letters. Set \
         `maxmemory-policy noeviction` on the server"
    );
}

pub(super) fn state_missing(missing: &str) {
    warn!("{missing}. If no worker can run this function, its jobs become dead letters after an hour");
}

/// Warns that this worker cannot run a job of `function`. Called once per function.
pub(super) fn unsupported(function: &str, reason: &str, redact: bool) {
    let reason = unless_redacted(reason, redact);
    warn!(
        function,
        reason,
        "this worker cannot run some jobs; they become dead letters after an hour unless another worker can \
            run them"
    );
}

/// Logs an error if a job's task panicked. That is a bug in this library, because panics of the
/// job's body are caught inside the task.
pub(super) fn run_ended(ended: &Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        error!(
            %error,
            "a job's task panicked in lock-runtime, not in your function; the job may run again. Please report this bug"
        );
    }
}
