//! `PreparedJob`: a job that is enqueued inside the user's PostgreSQL transaction.

use std::fmt;

use super::captured_call::capture;
use super::request::new_job;
use crate::backend::postgres::{jobs, json};
use crate::error::LockError;
use crate::jobs::declare::return_type::Queued;
use crate::jobs::ticket::Ticket;

/// A call of a function with `on_conflict = "queue"`, ready to be enqueued by your own transaction.
///
/// Run [`PreparedJob::SQL`] inside the transaction. If it commits, a worker runs the job; otherwise
/// the job is never enqueued. `coalesce` does not apply: the statement always adds a job.
/// [`guide::protecting_data`](crate::guide::protecting_data) has an example.
#[derive(Clone)]
#[must_use = "the job is not enqueued until `PreparedJob::SQL` runs in a transaction"]
pub struct PreparedJob {
    value: String,
    ticket: Ticket,
}

impl PreparedJob {
    /// The statement that enqueues the job. Bind [`value`](Self::value) to `$1`, as `text`. It
    /// returns no rows.
    pub const SQL: &str = "CALL distributed_lock.enqueue($1)";

    /// Prepares a job from the future of an annotated function: `PreparedJob::new(send_mail(id))`,
    /// without `.await`. The function's body does not run, and no request is sent.
    ///
    /// Pass the function's future directly. `call` is polled once, so any code that you wrap around
    /// the function runs immediately.
    ///
    /// ```
    /// use lock_runtime::{LockError, distributed_lock};
    /// use lock_runtime::jobs::PreparedJob;
    ///
    /// # async fn example(transaction: tokio_postgres::Transaction<'_>) -> Result<(), Box<dyn std::error::Error>> {
    /// #[distributed_lock(key = "mail:<id>", on_conflict = "queue")]
    /// async fn send_mail(id: i64) -> Result<(), LockError> {
    ///     Ok(())
    /// }
    ///
    /// let job = PreparedJob::new(send_mail(7))?;
    /// transaction.execute(PreparedJob::SQL, &[&job.value()]).await?;
    /// transaction.commit().await?;
    /// println!("enqueued as {}", job.ticket());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidOption`] unless `call` calls exactly one function with
    ///   `on_conflict = "queue"` and completes in its first poll.
    /// - [`LockError::Unsupported`] if the URL of the function's manager is not `postgres://`.
    /// - [`LockError::NoManager`], [`LockError::InvalidKey`], [`LockError::Unstorable`] and
    ///   [`LockError::JobTooLarge`], as for every job.
    pub fn new<T: Queued, E>(call: impl Future<Output = Result<T, E>>) -> Result<Self, LockError> {
        let mut call = capture("PreparedJob::new", call)?;
        let manager = call.take_manager()?;
        manager.0.context.add_namespace(&mut call.key)?;
        manager.0.context.capabilities.require_transactions(&call.key)?;
        let (key, job) = new_job(&manager, call)?;
        Ok(Self {
            value: json::encode(&jobs::enqueue_request(key.namespace(), &job)),
            ticket: Ticket(job.id),
        })
    }

    /// Returns the encoded job, to bind to `$1` in [`PreparedJob::SQL`].
    #[must_use]
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Returns the ticket for looking up the job in the [`Queue`](crate::jobs::Queue) after the
    /// commit.
    #[must_use]
    pub fn ticket(&self) -> Ticket {
        self.ticket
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

/// What `TiedTransaction::enqueue` accepts: the future of a function with
/// `on_conflict = "queue"`, or a [`PreparedJob`].
pub trait IntoJob {
    #[doc(hidden)]
    fn into_job(self) -> Result<PreparedJob, LockError>;
}

impl<F: Future<Output = Result<T, E>>, T: Queued, E> IntoJob for F {
    fn into_job(self) -> Result<PreparedJob, LockError> {
        PreparedJob::new(self)
    }
}

impl IntoJob for PreparedJob {
    fn into_job(self) -> Result<PreparedJob, LockError> {
        Ok(self)
    }
}

impl IntoJob for &PreparedJob {
    fn into_job(self) -> Result<PreparedJob, LockError> {
        Ok(self.clone())
    }
}
