//! A call of a function with `on_conflict = "queue"`: it either runs the body or enqueues a job.

use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::time::Duration;

use super::declare::arguments::Arguments;
use super::declare::registry::Function;
use super::declare::return_type::QueueReturns;
use super::declare::run::{JobRun, RunReport};
use super::enqueue::captured_call::{self, CapturedCall};
use super::enqueue::request::{after_conflict, no_unfinished_jobs};
use super::ticket::Ticket;
use crate::call::annotated::{BodyOutcome, Call};
use crate::call::key_template::ManagerRef;
use crate::call::return_type::{Fallible, Returns};
use crate::error::{LockError, LostReason};
use crate::key::Key;
use crate::manager::LockManager;
use crate::options::{CallOptions, MAX_DURATION};

/// One call of an annotated function, made by the user's code or by a worker.
///
/// The generated code declares the `JobCall` before the body's future. Locals are dropped in
/// reverse order, so the body is dropped before the lock is released.
pub struct JobCall<R> {
    inner: Call<R>,
    returns: QueueReturns<R>,
    function: &'static Function,
    /// The attribute's `retry_delay`, if it is computed at run time.
    retry_delay: Option<Duration>,
    /// `Some` if a worker makes this call.
    job: Option<JobRun>,
    manager: Option<LockManager>,
    /// The key under which the job will be enqueued. It is set if the lock is held or earlier jobs
    /// are waiting for the lock.
    taken: Option<Key>,
}

/// The result of [`JobCall::enter`]. It tells the generated code what to do next.
pub enum Entered<R> {
    /// The call holds the lock: run the body.
    Held,
    /// The lock is held by someone else, or earlier jobs are waiting for it: enqueue a job.
    Taken,
    /// The call has ended with this outcome. It is boxed to keep the function's future small.
    Over(Box<BodyOutcome<R>>),
}

impl<R> Entered<R> {
    fn refused(output: R) -> Self {
        Self::Over(Box::new(BodyOutcome::Refused(output)))
    }
}

impl<R> JobCall<R> {
    /// Creates a call that has not acquired its lock yet.
    #[must_use]
    pub fn new(spec: &'static CallOptions, returns: QueueReturns<R>, function: &'static Function) -> Self {
        let refused = returns.refused;
        Self {
            inner: Call::new(spec, Returns { refused, skipped: None }),
            returns,
            function,
            retry_delay: None,
            job: JobRun::starting(function.path),
            manager: None,
            taken: None,
        }
    }

    /// Sets the manager to use instead of the installed one. A job always uses its worker's
    /// manager.
    pub fn manager<M: ManagerRef + ?Sized>(&mut self, manager: &M) {
        self.inner.manager(manager);
        self.manager = Some(manager.manager().clone());
    }

    /// Sets the option `retry_delay` for this call.
    pub fn retry_delay(&mut self, delay: Duration) {
        self.retry_delay = Some(delay);
    }

    /// Acquires the lock, or decides that the call becomes a job.
    pub async fn enter(&mut self) -> Entered<R> {
        if captured_call::is_wanted() {
            self.taken = self.inner.requested_key().cloned();
            return Entered::Taken;
        }
        match self.job.clone() {
            Some(job) => Box::pin(self.enter_as_job(&job)).await.unwrap_or_else(|report| {
                job.set_report(report);
                // The worker ignores this output.
                Entered::refused((self.returns.queued)(job.runner().ticket()))
            }),
            None => Box::pin(self.enter_directly())
                .await
                .unwrap_or_else(|error| Entered::refused((self.returns.refused)(error))),
        }
    }

    async fn enter_as_job(&mut self, job: &JobRun) -> Result<Entered<R>, RunReport> {
        let key = self
            .inner
            .requested_key()
            .cloned()
            .ok_or_else(|| self.inner.take_error())?;
        let handle = job.runner().acquire(key, self.inner.options()).await?;
        self.inner.take_lease(Ok(handle))?;
        Ok(Entered::Held)
    }

    /// Tries the lock once, for a call by the application.
    async fn enter_directly(&mut self) -> Result<Entered<R>, LockError> {
        self.check_retry_delay()?;
        let manager = self.manager.clone().or_else(LockManager::current);
        // If the call has no manager or no key, the acquire below reports that error.
        let precondition = match manager.zip(self.inner.requested_key().cloned()) {
            Some((manager, key)) => Some(no_unfinished_jobs(&manager, key)?),
            None => None,
        };
        match self.inner.acquire(precondition).await {
            Ok(()) => Ok(Entered::Held),
            // The holder may be an enclosing body, such as a job that schedules its next step.
            Err(LockError::Conflict { key, .. } | LockError::Reentered { key, .. }) => {
                self.taken = Some(key);
                Ok(Entered::Taken)
            }
            Err(error) => Err(error),
        }
    }

    fn check_retry_delay(&self) -> Result<(), LockError> {
        if let Some(delay) = self
            .retry_delay
            .filter(|delay| delay.is_zero() || *delay > MAX_DURATION)
        {
            return Err(LockError::invalid_option(
                self.inner.requested_key(),
                "retry_delay",
                format!("must be greater than zero and at most 100 years, but is {delay:?}"),
            ));
        }
        Ok(())
    }

    fn capture(&mut self, arguments: Arguments) -> Result<CapturedCall, LockError> {
        self.check_retry_delay()?;
        Ok(CapturedCall {
            manager: self.manager.take(),
            key: self.taken.take().ok_or_else(|| self.inner.take_error())?,
            function: self.function,
            retry_delay: self.retry_delay.unwrap_or(self.function.retry_delay),
            arguments,
        })
    }

    /// Runs `body` while the call holds the lock.
    pub async fn run<F: Future<Output = R>>(&mut self, body: Pin<&mut F>) -> BodyOutcome<R> {
        let outcome = self.inner.run(body).await;
        if let (Some(job), BodyOutcome::Finished(output)) = (&self.job, &outcome)
            && (self.returns.is_success)(output)
        {
            job.runner().record_success();
        }
        outcome
    }

    /// Applies the option `retry_if` to the error of a job's body. The future borrows nothing, so
    /// that the output need not be `Sync`.
    pub fn retry_if(
        &self,
        ended: &BodyOutcome<R>,
        is_transient: fn(&R::Error) -> bool,
    ) -> impl Future<Output = ()> + use<R>
    where
        R: Fallible,
    {
        let failed_for_good = self.job.clone().filter(|_| match ended {
            BodyOutcome::Finished(output) => output.error().is_some_and(|error| !is_transient(error)),
            BodyOutcome::Lost { .. } | BodyOutcome::Refused(_) => false,
        });
        async {
            if let Some(job) = failed_for_good {
                job.runner().record_permanent_error().await;
            }
        }
    }

    /// Enqueues the call as a job. Returns what the annotated function must return: a value built
    /// from the job's ticket, or the error.
    pub async fn store(&mut self, arguments: Arguments) -> BodyOutcome<R> {
        let call = self.capture(arguments);
        if captured_call::is_wanted() {
            captured_call::finish(call);
            // Nobody reads this output.
            return BodyOutcome::Refused((self.returns.queued)(Ticket::random()));
        }
        let stored = Box::pin(after_conflict(call)).await;
        BodyOutcome::Refused(match stored {
            Ok(ticket) => (self.returns.queued)(ticket),
            Err(error) => (self.returns.refused)(error),
        })
    }

    /// Releases the lock and returns the output of the function. A lost lease is an error.
    pub fn end(&mut self, ended: BodyOutcome<R>) -> impl Future<Output = R> {
        if let (Some(job), BodyOutcome::Lost { reason, .. }) = (&self.job, &ended) {
            job.set_report(RunReport::Lost(*reason));
        }
        self.inner.end(ended)
    }

    /// Releases the lock and returns the function's output. `Err` means that the lease was lost, so
    /// the compensation must run.
    pub fn end_or_lost(&mut self, ended: BodyOutcome<R>) -> impl Future<Output = Result<R, LostReason>> {
        self.inner.end_or_lost(ended)
    }
}

/// Lets the generated code set the key and durations on the inner [`Call`].
impl<R> Deref for JobCall<R> {
    type Target = Call<R>;

    fn deref(&self) -> &Call<R> {
        &self.inner
    }
}

impl<R> DerefMut for JobCall<R> {
    fn deref_mut(&mut self) -> &mut Call<R> {
        &mut self.inner
    }
}
