//! [`State::Failed`]: a call backs off with a new claim, or gives up.

use super::{AcquireCall, Acquisition, State};
use crate::acquire::grant::Timing;
use crate::acquire::queue::LastReply;
use crate::acquire::time_limits::AfterFailure;
use crate::backend::{BackendError, BackendErrorKind};
use crate::error::LockError;
use crate::options::OnUnavailable;

impl AcquireCall<'_> {
    pub(super) fn retry_or_give_up(&mut self, failure: BackendError, timing: Timing) -> Result<State, LockError> {
        let since = self.limits.outage_start(timing.sent);
        // After a permanent error, wake all waiters, so that each gets the error from its own
        // request.
        let room = if failure.kind.is_final() { usize::MAX } else { 0 };
        let new_claim = self.new_claim();
        let replaced = self.with(|queues| {
            // A Redlock split vote is not an outage, because the servers have replied.
            if failure.kind != BackendErrorKind::Split {
                queues.record(self.id, LastReply::Failing { since }, room);
            }
            // Leave the queue, because the failure may be about another of the call's keys.
            if self.keys.are_several() {
                queues.leave_queue(self.id);
            }
            let waiter = queues.waiters.get_mut(&self.id)?;
            Some(waiter.claim.replace(new_claim))
        })?;
        self.position = None;
        if let Some(claim) = replaced {
            self.release(claim);
        }
        match self.limits.after_failure(failure.kind, timing, self.now()) {
            AfterFailure::ReturnFailure => self.give_up(failure).map(State::Done),
            next => self.retry_or_return(next, failure),
        }
    }

    /// Ends a call whose last request has failed, or was not admitted by the circuit breaker.
    pub(super) fn give_up(&self, failure: BackendError) -> Result<Acquisition, LockError> {
        let runs_unlocked = self.options.on_unavailable == OnUnavailable::Run && failure.is_away();
        let error = failure.into_lock_error(self.keys.first());
        if runs_unlocked {
            Ok(Acquisition::Unlocked(Box::new(error)))
        } else {
            Err(error)
        }
    }

    pub(super) fn retry_or_return(&mut self, next: AfterFailure, failure: BackendError) -> Result<State, LockError> {
        match next {
            AfterFailure::RetryAt(time) => {
                self.next_request = time;
                Ok(State::Checking)
            }
            AfterFailure::ReturnConflict => Err(self.conflict(None)),
            AfterFailure::ReturnFailure => Err(failure.into_lock_error(self.keys.first())),
        }
    }
}
