//! `PreparedJob`: a job that is enqueued inside the user's PostgreSQL transaction.

use std::cell::Cell;
use std::fmt;
use std::pin::pin;
use std::task::{Context, Waker};

use super::{Queued, Ticket};
use crate::backend::job_store::NewJob;
use crate::backend::postgres::{jobs, json};
use crate::error::LockError;

tokio::task_local! {
    /// Receives the job from the annotated function that `PreparedJob::new` is polling.
    static PREPARED: Cell<Option<Result<PreparedJob, LockError>>>;
}

/// A call of a function with `on_conflict = "queue"`, ready to be enqueued by your own transaction.
///
/// Run [`PreparedJob::SQL`] inside the transaction. If it commits, a worker runs the job; otherwise
/// the job is never enqueued. [`guide::transactions`](crate::guide::transactions) has an example.
#[derive(Clone)]
#[must_use = "the job is not enqueued until `PreparedJob::SQL` runs in a transaction"]
pub struct PreparedJob {
    value: String,
    ticket: Ticket,
}

impl PreparedJob {
    /// The statement that enqueues the job. Bind [`value`](Self::value) to `$1`, as `text`.
    pub const SQL: &str = "SELECT distributed_lock.store_call($1)";

    /// Prepares a job from a call that was not awaited: `PreparedJob::new(send_mail(id))`. The body
    /// does not run, and nothing is sent.
    ///
    /// Pass the annotated function itself. Any other code in `call` runs immediately, until it
    /// first has to wait.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidOption`] unless `call` makes exactly one call with
    ///   `on_conflict = "queue"`, and waits for nothing.
    /// - [`LockError::Unsupported`] if the URL of its manager is not `postgres://`.
    /// - [`LockError::NoManager`], [`LockError::InvalidKey`], [`LockError::Unstorable`] and
    ///   [`LockError::CallTooLarge`], as for every job.
    pub fn new<T: Queued, E>(call: impl Future<Output = Result<T, E>>) -> Result<Self, LockError> {
        let prepared = PREPARED.sync_scope(Cell::new(None), || {
            let has_ended = pin!(call).poll(&mut Context::from_waker(Waker::noop())).is_ready();
            PREPARED.with(Cell::take).filter(|_| has_ended)
        });
        prepared.unwrap_or_else(|| Err(not_one_call()))
    }

    /// The value for `$1`.
    #[must_use]
    pub fn value(&self) -> &str {
        &self.value
    }

    /// The ticket under which [`Queue`](crate::Queue) finds the job after the commit.
    #[must_use]
    pub fn ticket(&self) -> Ticket {
        self.ticket
    }

    pub(super) fn of_job(namespace: &str, job: &NewJob) -> Self {
        Self {
            value: json::encode(&jobs::enqueue_request(namespace, job)),
            ticket: Ticket(job.id),
        }
    }
}

// `Debug` is implemented by hand to omit the arguments, which may be secret.
impl fmt::Debug for PreparedJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreparedJob")
            .field("ticket", &self.ticket)
            .finish_non_exhaustive()
    }
}

/// Returns true if the caller is being polled by [`PreparedJob::new`].
pub(super) fn is_wanted() -> bool {
    PREPARED.try_with(|_| ()).is_ok()
}

/// Passes `prepared` to [`PreparedJob::new`]. Returns a ticket only so that the annotated function
/// can build its return value. Panics unless [`is_wanted`] is true.
pub(super) fn finish(prepared: Result<PreparedJob, LockError>) -> Ticket {
    let ticket = prepared.as_ref().map_or_else(|_| Ticket::random(), PreparedJob::ticket);
    PREPARED.with(|slot| slot.set(Some(slot.take().map_or(prepared, |_| Err(not_one_call())))));
    ticket
}

fn not_one_call() -> LockError {
    LockError::invalid_option(
        None,
        "on_conflict",
        "`PreparedJob::new` takes one direct call of a function with `on_conflict = \"queue\"`",
    )
}
