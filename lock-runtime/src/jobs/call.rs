//! A call of a function with `on_conflict = "queue"`: it either runs the body or enqueues a job.

use std::future::{Future, poll_fn};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use futures_util::future::OptionFuture;

use super::declare::arguments::Arguments;
use super::declare::registry::Function;
use super::declare::return_type::QueueReturns;
use super::declare::run::{JobRun, RunReport};
use super::enqueue::captured_call::{self, CapturedCall};
use super::enqueue::request::{after_conflict, no_unfinished_jobs};
use super::ticket::Ticket;
use crate::backend::BoxFuture;
use crate::call::annotated::{BodyOutput, Call};
use crate::call::key_template::ManagerRef;
use crate::call::return_type::Fallible;
use crate::error::LockError;
use crate::key::Key;
use crate::manager::LockManager;
use crate::options::{CallOptions, MAX_DURATION};

/// One call of an annotated function, made by the user's code or by a worker.
///
/// The generated code declares the `JobCall` before the body's future. Locals are dropped in
/// reverse order, so the body is dropped before the lock is released.
///
/// As in [`Call`], generic methods only move values, and futures are boxed.
pub struct JobCall {
    inner: Call,
    function: &'static Function,
    /// The attribute's `retry_delay`, if it is computed at run time.
    retry_delay: Option<Duration>,
    /// `Some` if a worker makes this call.
    job: Option<JobRun>,
    manager: Option<LockManager>,
    /// The key under which the job will be enqueued. It is set if the lock is held or earlier jobs
    /// are waiting for the lock.
    taken: Option<Key>,
    /// `Some` if the function returns this ticket instead of running its body.
    ticket: Option<Ticket>,
}

impl JobCall {
    /// Creates a call that has not acquired its lock yet.
    #[must_use]
    pub fn new(options: &'static CallOptions, function: &'static Function) -> Self {
        Self {
            inner: Call::new(options),
            function,
            retry_delay: None,
            job: JobRun::starting(function.path),
            manager: None,
            taken: None,
            ticket: None,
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

    /// Tries to acquire the lock. Returns true if the call must become a job instead, because the
    /// lock is held or earlier jobs are waiting for it.
    pub fn must_enqueue(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            if captured_call::is_wanted() {
                self.taken = self.inner.requested_key().cloned();
                return true;
            }
            if let Some(job) = self.job.clone() {
                if let Err(report) = self.acquire_as_job(&job).await {
                    job.set_report(report);
                    // The worker ignores this output.
                    self.ticket = Some(job.runner().ticket());
                }
                return false;
            }
            match self.acquire_directly().await {
                Ok(()) => {}
                // The holder may be an enclosing body, such as a job that schedules its next step.
                Err(LockError::Conflict { key, .. } | LockError::Reentered { key, .. }) => self.taken = Some(key),
                Err(error) => self.inner.reject(error),
            }
            self.taken.is_some()
        })
    }

    async fn acquire_as_job(&mut self, job: &JobRun) -> Result<(), RunReport> {
        let (key, options, _) = self.inner.take_request()?;
        self.inner.mark_as_job();
        let handle = job.runner().acquire(key, options).await?;
        Ok(self.inner.take_lease(handle)?)
    }

    /// Tries the lock once, for a call by the application.
    async fn acquire_directly(&mut self) -> Result<(), LockError> {
        self.check_retry_delay()?;
        let manager = self.manager.clone().or_else(LockManager::current);
        // If the call has no manager or no key, the acquire below reports that error.
        let mut precondition = match manager.zip(self.inner.requested_key().cloned()) {
            Some((manager, key)) => Some(no_unfinished_jobs(&manager, key)?),
            None => None,
        };
        poll_fn(|context| self.inner.poll_acquire(precondition.take(), context)).await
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

    /// Enqueues the call as a job.
    pub fn enqueue(&mut self, arguments: Arguments) -> BoxFuture<'_, ()> {
        let call = self.capture(arguments);
        Box::pin(async move {
            if captured_call::is_wanted() {
                captured_call::finish(call);
                // Nobody reads this ticket.
                self.ticket = Some(Ticket::random());
                return;
            }
            match after_conflict(call).await {
                Ok(ticket) => self.ticket = Some(ticket),
                Err(error) => self.inner.reject(error),
            }
        })
    }

    /// Tells the worker if `output` is a success. Do not await between the body and this, because a
    /// job that is cancelled there would run again.
    pub fn record<R>(&self, returns: &QueueReturns<R>, output: &BodyOutput<R>) {
        if let Some(job) = &self.job
            && output.as_deref().is_some_and(returns.is_success)
        {
            job.runner().record_success();
        }
    }

    /// Applies the option `retry_if` to the error of a job's body. The future does not borrow the
    /// output, which need not be `Sync`.
    pub fn retry_if<'a, R: Fallible>(
        &'a self,
        output: &BodyOutput<R>,
        is_transient: fn(&R::Error) -> bool,
    ) -> impl Future + use<'a, R> {
        let error = output.as_deref().and_then(R::error);
        let failed_for_good = self.job.as_ref().filter(|_| error.is_some_and(|it| !is_transient(it)));
        let record = |job: &'a JobRun| Some(job.runner().record_permanent_error(self.inner.lowest_lease()?.clone()));
        OptionFuture::from(failed_for_good.and_then(record))
    }

    /// Like [`Call::output`].
    pub fn output<R>(&mut self, output: BodyOutput<R>, returns: QueueReturns<R>) -> R {
        match output {
            Some(output) => *output,
            None => self.ticket_or_error().map_or_else(returns.refused, returns.queued),
        }
    }

    /// Returns the outcome of a call whose body has no output.
    fn ticket_or_error(&mut self) -> Result<Ticket, LockError> {
        if let Some(ticket) = self.ticket {
            return Ok(ticket);
        }
        let (lost, error) = (self.inner.lost_reason(), self.inner.take_error());
        match (&self.job, lost) {
            (Some(job), Some(reason)) => job.set_report(RunReport::Lost(reason)),
            // Of the errors of a lower attribute, only an expired wait uses an attempt.
            (Some(job), None) if !error.is_conflict() => {
                job.set_report(RunReport::Refused(error));
                return Ok(job.runner().ticket());
            }
            _ => {}
        }
        Err(error)
    }
}

/// Lets the generated code use the inner [`Call`].
impl Deref for JobCall {
    type Target = Call;

    fn deref(&self) -> &Call {
        &self.inner
    }
}

impl DerefMut for JobCall {
    fn deref_mut(&mut self) -> &mut Call {
        &mut self.inner
    }
}
