//! The trait for job stores. A job is a stored call.
//!
//! The states of a job:
//!
//! | from | to | by |
//! | --- | --- | --- |
//! | | waiting | `enqueue` |
//! | waiting | running | `lease` |
//! | running | ended | `settle` with `Done` |
//! | running | waiting | `settle` with `Retry`, `Postponed` or `HandedBack`, or the lease expired |
//! | running | unsupported | `settle` with `Unsupported` |
//! | unsupported | running | `lease` by a worker that can run the job |
//! | running, unsupported | dead | `settle` with `Dead`, no attempt is left, or unsupported for too long |
//! | waiting, unsupported, dead | ended | `cancel` |
//! | dead | waiting | `retry` |
//!
//! The jobs of one *group* need the same lock. They run in the order in which they were stored: only the first one can be leased,
//! and it stays the first until it has ended or is dead.
//!
//! A job becomes *unsupported* if its worker does not have its function or cannot read its arguments. It stays the first of its
//! group. Every worker checks it once, without a lease. A worker that can run it leases it by its id. If all workers have checked
//! it and [`MAX_UNSUPPORTED_TIME`] is over, it is dead.
//!
//! Every operation is atomic and idempotent: a client may send it twice. All times are by the clock of the store.

#[cfg(test)]
pub(in crate::backend) mod tests;

use std::time::Duration;

use uuid::Uuid;

use crate::backend::BackendFuture;

/// The longest delay between two attempts, unless the first delay is longer.
pub(crate) const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// If a worker is killed, its job has at least so many attempts, even if its option `attempts` is lower: the worker may have been
/// killed between [`JobStore::start`] and the body.
pub(crate) const MAX_WORKER_DEATHS: u32 = 3;
/// A job dies after so many stalls: leases that expired before [`JobStore::start`]. They use no attempt, and a job whose arguments
/// abort the process would otherwise kill workers for ever.
pub(crate) const MAX_STALLS: u32 = 20;
/// The store remembers the end of a job for so long: for callers that wait for the end, and so that a late repeated `enqueue` does
/// not store the job again.
pub(crate) const ENDED_JOB_MEMORY: Duration = Duration::from_secs(600);

/// An unsupported job dies after this time. It begins when the first worker reports the job as unsupported.
pub(crate) const MAX_UNSUPPORTED_TIME: Duration = Duration::from_secs(3_600);
/// The beginning of the error of a job that died after [`MAX_UNSUPPORTED_TIME`]. The error of the first worker follows.
pub(crate) const UNSUPPORTED_ERROR: &str = "for an hour, no worker could run this call; the first one reported: ";

/// A job that will be stored.
#[derive(Debug, Clone)]
pub(crate) struct NewJob {
    pub(crate) id: Uuid,
    /// The key of the lock.
    pub(crate) group: String,
    pub(crate) payload: String,
    /// The delay before the first attempt. It is doubled after each attempt.
    pub(crate) delay: Duration,
    /// The job is dead after so many attempts.
    pub(crate) max_attempts: u32,
    /// The job is refused if the store has so many jobs. Dead ones are not counted.
    pub(crate) limit: u64,
}

/// The reply to [`JobStore::enqueue`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnqueueReply {
    /// The job is stored, by this request or an earlier one.
    Stored,
    /// The limit is reached. The number of stored jobs.
    Full(u64),
}

/// The request of a worker for jobs.
#[derive(Debug, Clone)]
pub(crate) struct LeaseJobsRequest {
    /// One new token for each job that the worker has room for. A repeated request with the same tokens gets the same jobs.
    pub(crate) tokens: Vec<Uuid>,
    /// A lease expires after this time, unless it is extended.
    pub(crate) lease: Duration,
    /// The owner label, for people.
    pub(crate) worker: String,
    /// The jobs that wait for their lock and should be in the reply, if there are fewer due jobs than tokens.
    pub(crate) upcoming: LookAhead,
    /// The unique id of the worker.
    pub(crate) worker_id: Uuid,
    /// The position of the last unsupported job that this worker has checked.
    pub(crate) last_checked: u64,
    /// The largest number of unsupported jobs after that position in the reply.
    pub(crate) check_limit: usize,
    /// The unsupported jobs that this worker can run. They are leased first.
    pub(crate) supported: Vec<Uuid>,
    /// Jobs that are unsupported for longer die, as soon as every worker has checked them.
    pub(crate) max_unsupported_time: Duration,
}

/// A choice among the jobs that are the first of their group and not due yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LookAhead {
    Nothing,
    /// At most so many, the earliest due time first.
    Soonest(usize),
    /// At most so many with the latest due time. These are the newest ones if all delays are the same.
    Latest(usize),
}

/// The reply to [`JobStore::lease`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LeasedJobs {
    pub(crate) leased: Vec<LeasedJob>,
    /// The requested [`LookAhead`], without jobs that do not wait for their lock.
    pub(crate) upcoming: Vec<UpcomingJob>,
    /// The jobs that died during this request: the worker of their last attempt stopped, or no worker could run them.
    pub(crate) dead: Vec<Uuid>,
    /// The requested unsupported jobs, sorted by position.
    pub(crate) unsupported: Vec<UnsupportedJob>,
    /// The time until there may be another job to lease. `None` if no job will become due without a new request.
    pub(crate) next: Option<Duration>,
    /// `Some` if the server has evicted a part of the store since the last request: the number of jobs that died of it.
    pub(crate) lost_to_eviction: Option<u64>,
}

/// A job that was leased to a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeasedJob {
    pub(crate) id: Uuid,
    pub(crate) token: Uuid,
    pub(crate) group: String,
    pub(crate) payload: String,
    /// The number of earlier attempts.
    pub(crate) attempts_made: u32,
    pub(crate) max_attempts: u32,
    pub(crate) delay: Duration,
    /// The time until the planned attempt, if the job was leased early because its lock may be free. Zero if it was due.
    pub(crate) early: Duration,
    /// The time since the job was stored.
    pub(crate) age: Duration,
}

/// The first job of a group. It waits for its lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UpcomingJob {
    pub(crate) id: Uuid,
    pub(crate) group: String,
}

/// A job that no worker could run so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnsupportedJob {
    pub(crate) id: Uuid,
    /// The time of the first worker's report, in microseconds since 1970. Unique for each job.
    pub(crate) position: u64,
    pub(crate) payload: String,
}

/// The result of a leased job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum JobResult {
    /// The body has ended. This result counts even if another worker has the lease now.
    Done,
    /// The job failed, and no further attempt makes sense.
    Dead { cause: String, error: String },
    /// The attempt failed. The next one follows after `delay`. If there is none left, the job dies with `cause`.
    ///
    /// `for_lock`: the job waits for its lock, so a release makes it due earlier.
    Retry {
        delay: Duration,
        for_lock: bool,
        cause: String,
        error: String,
    },
    /// The body did not run, because its lock was taken or the backend was away. As `Retry`, but this is no attempt.
    Postponed {
        delay: Duration,
        for_lock: bool,
        error: String,
    },
    /// The worker cannot run the job. This is no attempt.
    Unsupported { cause: String, error: String },
    /// The worker did not finish the job. This is no attempt, and the planned time stays.
    HandedBack,
}

/// The reply to [`JobStore::settle`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SettleReply {
    Settled,
    /// The job is dead, because that was its last attempt.
    Exhausted,
    /// The lease is not ours any more, or the job has ended. Nothing was changed, but [`JobResult::Postponed`] has given back
    /// the attempt that the expiry of a started lease had used.
    NotLeased,
}

/// The state of a stored call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum JobState {
    /// The time of the next attempt has come. The call waits for a free worker, or for an earlier call for the same lock.
    Due,
    /// The time of the next attempt has not come. If the call waits for its lock, the release of the lock starts it
    /// earlier.
    Delayed,
    /// A worker runs the call.
    Running,
    /// No worker so far can run the call, because another version of the program, or another program, stored it.
    ///
    /// The call waits for a worker that has its function and can read its arguments. This uses up no attempts. After an
    /// hour the call becomes a dead letter. [`Job::cause`](crate::Job::cause) says why no worker can run it.
    Unsupported,
    /// A dead letter: the call failed, and no worker tries it again unless [`Queue::retry`](crate::Queue::retry)
    /// is called.
    Dead,
}

/// The number of stored calls in each state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueCounts {
    /// Calls in [`JobState::Due`].
    pub due: u64,
    /// Calls in [`JobState::Delayed`].
    pub delayed: u64,
    /// Calls in [`JobState::Running`].
    pub running: u64,
    /// Calls in [`JobState::Unsupported`].
    pub unsupported: u64,
    /// Dead letters: calls in [`JobState::Dead`].
    pub dead: u64,
    /// The time since the oldest due call became due; `None` if no call is due. If it keeps growing, there are too few
    /// workers.
    pub oldest_due: Option<Duration>,
}

/// The reply to [`JobStore::count`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JobCounts {
    pub(crate) counts: QueueCounts,
    /// The time of the store's clock, in milliseconds since 1970.
    pub(crate) now: u64,
}

/// All data of a job. Times are in milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JobRecord {
    pub(crate) id: Uuid,
    pub(crate) state: JobState,
    pub(crate) group: String,
    pub(crate) payload: String,
    pub(crate) stored: u64,
    /// The time that belongs to the state: due at, lease expires at, unsupported since, or died at.
    pub(crate) at: u64,
    pub(crate) attempts_made: u32,
    pub(crate) max_attempts: u32,
    /// The owner label of the worker that runs the job.
    pub(crate) worker: Option<String>,
    /// The name of the `FailureReason`, if the job is unsupported or dead.
    pub(crate) cause: Option<String>,
    /// The error of the last attempt.
    pub(crate) error: Option<String>,
}

/// The reply to [`JobStore::find`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FindReply {
    Job(Box<JobRecord>),
    Done,
    Cancelled,
    /// The job was never stored, or it ended longer ago than [`ENDED_JOB_MEMORY`].
    Nothing,
}

/// The result of [`Queue::cancel`](crate::Queue::cancel).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Cancellation {
    /// The call was deleted. It will not run.
    Cancelled,
    /// A worker is running the call. It was not changed.
    Running,
    /// No call with this ticket is stored. It may have ended.
    NotFound,
}

/// The action of [`JobStore::sweep_dead`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeadJobAction {
    Retry,
    Forget,
}

/// The stored jobs of one namespace.
///
/// Every operation returns a [`BackendError`] if there is no reply within `timeout`.
pub(crate) trait JobStore: Send + Sync + 'static {
    /// The channel for [`Backend::subscribe`](crate::backend::Backend::subscribe). A message means: there may be jobs to lease.
    fn channel(&self) -> &str;

    /// The channel on which the end or the death of one job is announced.
    fn end_channel(&self, id: Uuid) -> String;

    /// Adds a job to the end of its group.
    fn enqueue<'a>(&'a self, job: &'a NewJob, timeout: Duration) -> BackendFuture<'a, EnqueueReply>;

    /// Returns true if `group` has a job that has neither ended nor died.
    fn has_unfinished<'a>(&'a self, group: &'a str, timeout: Duration) -> BackendFuture<'a, bool>;

    /// Leases jobs to a worker: first the unsupported ones that it can run, then those that are due or whose lock may be free.
    ///
    /// Before that, it ends expired leases. One counts as a failed attempt if its body was [started](Self::start); the job
    /// of any other is handed back.
    ///
    /// If the payloads are large, the reply has fewer jobs than there are tokens, and its `next` is zero.
    fn lease<'a>(&'a self, request: &'a LeaseJobsRequest, timeout: Duration) -> BackendFuture<'a, LeasedJobs>;

    /// Extends leases, given as job id and token: each then lasts for `lease` from now on. Returns for each whether it was still
    /// valid.
    fn extend<'a>(
        &'a self,
        leases: &'a [(Uuid, Uuid)],
        lease: Duration,
        timeout: Duration,
    ) -> BackendFuture<'a, Vec<bool>>;

    /// Extends a lease, and records that the body of its job begins. Returns false if the lease is not valid.
    fn start(&self, id: Uuid, token: Uuid, lease: Duration, timeout: Duration) -> BackendFuture<'_, bool>;

    /// Stores the result of a job, which ends the lease. `notify`: send a message if there may be another job to lease.
    ///
    /// When a job leaves its group, the next one can be leased at once if it waits for the lock, which was probably released just
    /// now. Its planned time is then at least its delay from now, so that this first try is an early one and does not wait.
    fn settle<'a>(
        &'a self,
        id: Uuid,
        token: Uuid,
        result: &'a JobResult,
        notify: bool,
        timeout: Duration,
    ) -> BackendFuture<'a, SettleReply>;

    /// Lets a job be leased at once, because its lock may be free. Does nothing unless the job is the first of its group and waits
    /// for its lock.
    fn make_due(&self, id: Uuid, timeout: Duration) -> BackendFuture<'_, ()>;

    /// Tells all workers what an operator has changed, for their logs.
    #[cfg(feature = "cli-core")]
    fn announce(&self, _change: String, _timeout: Duration) -> BackendFuture<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn count(&self, timeout: Duration) -> BackendFuture<'_, JobCounts>;

    /// Returns the jobs in `state`, sorted by time: the earliest first, but dead jobs the latest first. The page can be shorter
    /// than `limit` if the payloads are large.
    fn list(&self, state: JobState, offset: u64, limit: u32, timeout: Duration) -> BackendFuture<'_, Vec<JobRecord>>;

    fn find(&self, id: Uuid, timeout: Duration) -> BackendFuture<'_, FindReply>;

    /// Deletes a job, unless it is running.
    fn cancel(&self, id: Uuid, timeout: Duration) -> BackendFuture<'_, Cancellation>;

    /// Cancels a job whose `enqueue` had no reply. If that request arrives later, the job is not stored.
    fn withdraw(&self, id: Uuid, timeout: Duration) -> BackendFuture<'_, ()>;

    /// Moves a dead job to the end of its group. It is due at once, and its attempts begin at zero. Returns true if it was dead.
    ///
    /// `request` identifies a repeated request: the job may have died again in the meantime.
    fn retry(&self, id: Uuid, request: Uuid, timeout: Duration) -> BackendFuture<'_, bool>;

    /// Applies `action` to at most `limit` jobs that died at `until` or earlier (ms since 1970), the earliest first. Returns their
    /// number; zero means that there are no more.
    fn sweep_dead(&self, until: u64, limit: u32, action: DeadJobAction, timeout: Duration) -> BackendFuture<'_, u64>;
}

/// Returns the delay after `tried` failed attempts, without jitter: `delay`, doubled each time, up to [`MAX_RETRY_DELAY`].
pub(crate) fn retry_delay(delay: Duration, attempts_made: u32) -> Duration {
    let cap = MAX_RETRY_DELAY.max(delay);
    delay
        .saturating_mul(1_u32.checked_shl(attempts_made).unwrap_or(u32::MAX))
        .min(cap)
}
