//! The state of a job, as `Queue` returns it.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::backend::jobs::{JobRecord, JobState};
use crate::duration::system_time;
use crate::job_id::JobId;
use crate::jobs::declare::payload::Payload;
use crate::jobs::failure_reason::FailureReason;
use crate::key::Key;

/// How a job ended.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum JobOutcome {
    /// The job's body returned `Ok`, or the lease was lost and the `compensate` function returned
    /// `Ok`.
    Done,
    /// [`Queue::cancel`](crate::jobs::Queue::cancel) or [`Queue::purge`](crate::jobs::Queue::purge)
    /// deleted the job.
    Cancelled,
    /// The job is a dead letter: it failed, and runs again only if you retry it.
    #[non_exhaustive]
    Dead {
        /// The machine-readable reason.
        cause: FailureReason,
        /// The human-readable error of the last attempt.
        error: String,
    },
    /// No job with this ID is known: it was never enqueued, or it finished more than ten
    /// minutes ago.
    Unknown,
}

/// A snapshot of a job. All times come from the backend's clock.
///
/// ```
/// use lock_runtime::jobs::JobState;
///
/// # async fn example(job: lock_runtime::jobs::Job) -> Result<(), Box<dyn std::error::Error>> {
/// println!("{}: {:?} with {} for {}", job.id(), job.function(), job.arguments(), job.key());
/// println!("{} of {} attempts made", job.attempts_made(), job.max_attempts());
/// match job.state() {
///     JobState::Retrying => println!("next attempt at {:?}", job.next_attempt_at()),
///     JobState::Running => println!("running on {:?}", job.worker()),
///     JobState::Dead => println!("failed with {:?}: {:?}", job.cause(), job.last_error()),
///     _ => println!("enqueued at {:?}", job.enqueued_at()),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Job {
    pub(crate) record: JobRecord,
    key: Key,
    function: Option<String>,
    arguments: String,
}

impl Job {
    pub(crate) fn new(record: JobRecord) -> Self {
        let (arguments, function) = match Payload::decode(&record.payload) {
            Ok(payload) => (payload.arguments.to_json(), Some(payload.function)),
            Err(_) => (record.payload.clone(), None),
        };
        Self {
            key: Key::from(record.group.as_str()),
            record,
            function,
            arguments,
        }
    }

    /// Returns the job's ID.
    #[must_use]
    pub fn id(&self) -> JobId {
        JobId(self.record.id)
    }

    /// Returns the state of the job.
    #[must_use]
    pub fn state(&self) -> JobState {
        self.record.state
    }

    /// Returns the key of the lock that the job needs.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the path of the job's function, such as `shop::orders::ship`, or `None` if the
    /// stored job cannot be decoded.
    #[must_use]
    pub fn function(&self) -> Option<&str> {
        self.function.as_deref()
    }

    /// Returns the arguments as a JSON object, keyed by parameter name. If the stored job cannot be
    /// decoded, returns its raw text instead.
    ///
    /// An argument that JSON cannot represent exactly is written in [RON](https://docs.rs/ron):
    /// `{"note":{"$ron":"Some(None)"}}`.
    #[must_use]
    pub fn arguments(&self) -> &str {
        &self.arguments
    }

    /// Returns the time at which the job was enqueued.
    #[must_use]
    pub fn enqueued_at(&self) -> SystemTime {
        system_time(self.record.stored).unwrap_or(UNIX_EPOCH)
    }

    /// Returns the time at which the next attempt is or was due.
    ///
    /// `None` unless the state is [`JobState::Due`], [`JobState::Retrying`] or
    /// [`JobState::Scheduled`].
    #[must_use]
    pub fn next_attempt_at(&self) -> Option<SystemTime> {
        self.time_in_state(&[JobState::Due, JobState::Retrying, JobState::Scheduled])
    }

    /// Returns the time at which other workers may take over the job. Its worker keeps extending
    /// this deadline while it runs the job.
    ///
    /// `None` unless the state is [`JobState::Running`].
    #[must_use]
    pub fn lease_expires_at(&self) -> Option<SystemTime> {
        self.time_in_state(&[JobState::Running])
    }

    /// Returns the time at which a worker first found that it cannot run the job. If no other
    /// worker can run it within an hour, the job becomes a dead letter.
    ///
    /// `None` unless the state is [`JobState::Unsupported`].
    #[must_use]
    pub fn unsupported_since(&self) -> Option<SystemTime> {
        self.time_in_state(&[JobState::Unsupported])
    }

    /// Returns the time at which the job became a dead letter.
    ///
    /// `None` unless the state is [`JobState::Dead`].
    #[must_use]
    pub fn died_at(&self) -> Option<SystemTime> {
        self.time_in_state(&[JobState::Dead])
    }

    fn time_in_state(&self, states: &[JobState]) -> Option<SystemTime> {
        if states.contains(&self.record.state) {
            system_time(self.record.at)
        } else {
            None
        }
    }

    /// Returns the number of attempts that have ended.
    #[must_use]
    pub fn attempts_made(&self) -> u32 {
        self.record.attempts_made
    }

    /// Returns the attribute's `attempts` option. After this many attempts, the job becomes a dead
    /// letter.
    ///
    /// The first two worker crashes do not count as attempts. It takes at least four crashes to
    /// make the job a dead letter, even if the option is lower.
    #[must_use]
    pub fn max_attempts(&self) -> u32 {
        self.record.max_attempts
    }

    /// Returns the owner label, such as `web-2:4711`, of the process that is running the job.
    /// `None` unless the state is [`JobState::Running`].
    #[must_use]
    pub fn worker(&self) -> Option<&str> {
        self.record.worker.as_deref()
    }

    /// Returns the reason why the job is a dead letter. In the state [`JobState::Unsupported`],
    /// returns the reason why no worker has been able to run it.
    #[must_use]
    pub fn cause(&self) -> Option<FailureReason> {
        self.record.cause.as_deref().map(FailureReason::of)
    }

    /// Returns the error of the last attempt, or the reason why a worker could not start the job. A
    /// held lock is no error; [`inspect`](crate::LockManager::inspect) tells who holds it.
    #[must_use]
    pub fn last_error(&self) -> Option<&str> {
        self.record.error.as_deref()
    }
}
