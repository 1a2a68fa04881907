//! A call of a function with `on_conflict = "queue"`: it either runs the body or enqueues a job.

use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::time::Duration;

use super::arguments::Arguments;
use super::attempt::{JobRun, RunReport};
use super::captured_call::{self, CapturedCall};
use super::registry::Function;
use super::return_type::QueueReturns;
use super::{Ticket, enqueue};
use crate::call::annotated::{BodyOutcome, Call};
use crate::call::key_template::ManagerRef;
use crate::call::return_type::Returns;
use crate::error::{LockError, LostReason};
use crate::key::Key;
use crate::manager::LockManager;
use crate::options::{CallOptions, MAX_DURATION};

/// How long a worker waits for the lock of a job that is due. The wait is short, because the job
/// counts towards the worker's concurrency meanwhile.
const MAX_WAIT_IN_QUEUE: Duration = Duration::from_secs(1);

/// One call of an annotated function, made by the user's code or by a worker.
///
/// The generated code declares the `JobCall` before the body's future. Locals are dropped in
/// reverse order, so the body is dropped before the lock is released.
pub struct JobCall<R> {
    inner: Call<R>,
    returns: QueueReturns<R>,
    function: &'static Function,
    /// The attribute's `delay`, if it is computed at run time.
    delay: Option<Duration>,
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

impl<R> JobCall<R> {
    /// Creates a call that has not acquired its lock yet.
    #[must_use]
    pub fn new(spec: &'static CallOptions, returns: QueueReturns<R>, function: &'static Function) -> Self {
        let refused = returns.refused;
        Self {
            inner: Call::new(spec, Returns { refused, skipped: None }),
            returns,
            function,
            delay: None,
            job: JobRun::starting(function),
            manager: None,
            taken: None,
        }
    }

    /// Sets the manager to use instead of the installed one. Does nothing if a worker makes this
    /// call, because a job always uses its worker's manager.
    pub fn manager<M: ManagerRef + ?Sized>(&mut self, manager: &M) {
        if self.job.is_none() {
            self.inner.manager(manager);
            self.manager = Some(manager.manager().clone());
        }
    }

    /// Sets the option `delay` for this call.
    pub fn delay(&mut self, delay: Duration) {
        self.delay = Some(delay);
    }

    /// Acquires the lock. A direct call tries only once, and so does a job that a worker runs ahead
    /// of schedule. A job that is due waits briefly for the lock.
    pub async fn enter(&mut self) -> Entered<R> {
        match Box::pin(self.try_enter()).await {
            Ok(entered) => entered,
            Err(error) => Entered::Over(Box::new(BodyOutcome::Refused(self.refuse(error)))),
        }
    }

    async fn try_enter(&mut self) -> Result<Entered<R>, LockError> {
        if captured_call::is_wanted() {
            self.taken = self.inner.requested_key().cloned();
            return Ok(Entered::Taken);
        }
        self.check_delay()?;
        let precondition = match &self.job {
            Some(job) => {
                self.inner.manager(job.manager());
                // If the job is due, wait briefly for its lock, so that the job does not starve on
                // a busy lock. If the job was leased ahead of schedule (`is_early`) in case its
                // lock is already free, try only once.
                let wait = if job.lease().is_early {
                    Duration::ZERO
                } else {
                    MAX_WAIT_IN_QUEUE
                };
                self.inner.set(CallOptions::for_worker, wait);
                self.inner.set(CallOptions::waited_before, job.lease().age);
                None
            }
            None => {
                let manager = self.manager.clone().or_else(LockManager::current);
                // If the call has no manager or no key, the acquire below reports that error.
                match manager.zip(self.inner.requested_key().cloned()) {
                    Some((manager, key)) => Some(enqueue::no_unfinished_jobs(&manager, key)?),
                    None => None,
                }
            }
        };
        match (self.inner.acquire(precondition).await, &self.job) {
            (Ok(()), None) => Ok(Entered::Held),
            (Ok(()), Some(job)) => {
                // Confirm the job lease: if it expired while we waited for the lock, another worker
                // may have run the job.
                if job.lease().start().await? {
                    // The lock may have been lost while we waited for the reply to `start`.
                    self.inner.ensure_held()?;
                    return Ok(Entered::Held);
                }
                job.set_report(RunReport::Superseded);
                let output = (self.returns.queued)(job.lease().ticket());
                Ok(Entered::Over(Box::new(BodyOutcome::Refused(output))))
            }
            // The holder may be an enclosing body, such as a job that schedules its next step.
            (Err(LockError::Conflict { key, .. } | LockError::Reentered { key, .. }), None) => {
                self.taken = Some(key);
                Ok(Entered::Taken)
            }
            (Err(error), _) => Err(error),
        }
    }

    fn check_delay(&self) -> Result<(), LockError> {
        if self.job.is_none()
            && let Some(delay) = self.delay.filter(|delay| delay.is_zero() || *delay > MAX_DURATION)
        {
            return Err(LockError::invalid_option(
                self.inner.requested_key(),
                "delay",
                format!("must be greater than zero and at most 100 years, but is {delay:?}"),
            ));
        }
        Ok(())
    }

    fn capture(&mut self, arguments: Arguments) -> Result<CapturedCall, LockError> {
        self.check_delay()?;
        Ok(CapturedCall {
            manager: self.manager.take(),
            key: self.taken.take().ok_or_else(|| self.inner.take_error())?,
            function: self.function,
            delay: self.delay.unwrap_or(self.function.delay),
            arguments,
        })
    }

    /// Runs `body` while the call holds the lock.
    pub async fn run<F: Future<Output = R>>(&mut self, body: Pin<&mut F>) -> BodyOutcome<R> {
        if let (Some(job), Some(handle)) = (&self.job, &self.inner.handle) {
            job.record_lock(handle.lease());
        }
        let outcome = self.inner.run(body).await;
        if let (Some(job), BodyOutcome::Finished(output)) = (&self.job, &outcome)
            && (self.returns.is_success)(output)
        {
            job.lease().record_success();
        }
        outcome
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
        let stored = Box::pin(enqueue::after_conflict(call)).await;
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

    /// Returns the function's output for a call that failed with `error` before its body ran. If a
    /// worker made the call, `error` is reported to the [`JobRun`] instead, and the output is a
    /// placeholder that the worker ignores.
    fn refuse(&self, error: LockError) -> R {
        match &self.job {
            None => (self.returns.refused)(error),
            Some(job) => {
                job.set_report(RunReport::Refused(error));
                (self.returns.queued)(job.lease().ticket())
            }
        }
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
