//! [`State::Failed`]: a call backs off with a new claim, or returns the error.

use super::{AcquireCall, State};
use crate::acquire::grant::Timing;
use crate::acquire::queue::LastReply;
use crate::acquire::time_limits::AfterFailure;
use crate::backend::{BackendError, BackendErrorKind};
use crate::error::LockError;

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
        let next = self.limits.after_failure(failure.kind, timing, self.now());
        self.retry_or_return(next, failure)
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
