//! [`Report`]: what `run_until_idle` has done.

use std::fmt;

use uuid::Uuid;

use crate::backend::jobs::{JobResult, LeasedJob};
use crate::jobs::declare::payload::Payload;
use crate::jobs::ticket::Ticket;
use crate::key::Key;

/// What [`Worker::run_until_idle`](crate::jobs::Worker::run_until_idle) has done. That method has
/// an example.
#[derive(Debug, Clone, Default)]
#[must_use = "a job may have failed or panicked; write `assert_eq!(report.failures(), [])`"]
pub struct Report {
    done: usize,
    pub(super) failures: Vec<Failure>,
}

impl Report {
    /// Returns the number of jobs that this worker has finished.
    #[must_use]
    pub fn done(&self) -> usize {
        self.done
    }

    /// Returns each attempt of this worker that failed or panicked, even if a retry has succeeded.
    /// They are followed by the jobs that it could not run, for example without their state.
    #[must_use]
    pub fn failures(&self) -> &[Failure] {
        &self.failures
    }

    pub(super) fn record(&mut self, job: &LeasedJob, result: &JobResult) {
        match result {
            JobResult::Done => self.done += 1,
            JobResult::Retry { error, .. } | JobResult::Dead { error, .. } => {
                self.failures
                    .push(Failure::new(job.id, &job.group, &job.payload, error.clone()));
            }
            // The job may still run. If not, the worker lists it when it is idle.
            JobResult::Postponed { .. } | JobResult::Unsupported { .. } | JobResult::HandedBack | JobResult::NoSlot => {
            }
        }
    }
}

/// A failed attempt in a [`Report`], or a job that the worker could not run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    function: String,
    key: Key,
    error: String,
    ticket: Ticket,
}

impl Failure {
    pub(super) fn new(id: Uuid, key: &str, payload: &str, error: String) -> Self {
        Self {
            function: Payload::decode(payload)
                .map(|payload| payload.function)
                .unwrap_or_default(),
            key: key.into(),
            error,
            ticket: Ticket(id),
        }
    }

    /// Returns the path of the job's function, which is empty if the stored job cannot be decoded.
    #[must_use]
    pub fn function(&self) -> &str {
        &self.function
    }

    /// Returns the key of the job's lock.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the error, the message of the panic, or what the worker lacks.
    #[must_use]
    pub fn error(&self) -> &str {
        &self.error
    }

    /// Returns the job's ticket.
    #[must_use]
    pub fn ticket(&self) -> Ticket {
        self.ticket
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for `{}`: {}", self.function, self.key, self.error)
    }
}
