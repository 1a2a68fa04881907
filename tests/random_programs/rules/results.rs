//! What a call may return.

use lock_runtime::{LockError, LostReason};

use crate::functions::{Error, Lock, Reply};
use crate::history::{BodyState, Compensation, History, Outcome};

impl History {
    pub(crate) fn call_returns(&mut self, call: usize, result: &Result<Reply, Error>) {
        let outcome = self.outcome_of(call, result);
        self.calls[call].outcome = outcome;
        let fits = match result {
            Ok(reply) => self.reply_fits(call, reply),
            Err(Error::Body) => self.has_ended_as(call, BodyState::Failed),
            Err(Error::Lock(error)) if error.is_lost() => self.loss_fits(call, error),
            Err(Error::Lock(error)) => self.direct_body(call).is_none() && self.refusal_has_cause(call, error),
        };
        self.check(fits, "the result fits what the body did");
        match result {
            Ok(Reply::Value(value)) => self.value_is_returned(call, *value),
            Err(Error::Lock(error)) if error.is_deadlock() => self.deadlock_is_reported(call, key_of(error)),
            _ => {}
        }
        if let Some(lock) = self.busy_lock(call, result).cloned() {
            self.call_meets_holder(call, &lock);
        }
    }

    /// Returns the lock that has made the call give up, because it was held.
    fn busy_lock(&self, call: usize, result: &Result<Reply, Error>) -> Option<&Lock> {
        match result {
            Ok(Reply::Skipped) => self.calls[call].locks.iter().find(|lock| lock.has("skip")),
            Err(Error::Lock(error)) if error.is_conflict() => self.calls[call].lock(key_of(error)),
            _ => None,
        }
    }

    fn outcome_of(&self, call: usize, result: &Result<Reply, Error>) -> Outcome {
        match result {
            Ok(Reply::Value(value)) if self.direct_body(call) == Some(*value) => Outcome::Succeeded,
            Ok(Reply::Value(_)) => Outcome::Cached,
            Ok(Reply::Unlocked) => Outcome::Unlocked,
            Ok(Reply::Compensated) => Outcome::Compensated,
            Ok(Reply::Skipped) => Outcome::Skipped,
            Ok(Reply::Queued(_)) => Outcome::Queued,
            Err(Error::Body) => Outcome::Failed,
            Err(Error::Lock(error)) if error.is_lost() => Outcome::Lost,
            Err(Error::Lock(error)) if error.is_deadlock() => Outcome::Deadlock,
            Err(Error::Lock(error)) if error.is_conflict() => Outcome::Conflict,
            Err(Error::Lock(error)) if error.is_reentered() => Outcome::Reentered,
            Err(Error::Lock(LockError::InvalidOption {
                option: "compensate", ..
            })) => Outcome::CannotCompensate,
            Err(Error::Lock(LockError::ShutDown { .. })) => Outcome::ShutDown,
            Err(Error::Lock(error)) if error.is_unavailable() => Outcome::Unavailable,
            Err(Error::Lock(_)) => Outcome::OtherError,
        }
    }

    fn reply_fits(&self, call: usize, reply: &Reply) -> bool {
        match (reply, self.direct_body(call)) {
            (Reply::Value(value), Some(body)) => *value == body && self.has_ended_as(call, BodyState::Succeeded),
            (Reply::Value(value), None) => {
                let key = self.calls[call].once_key();
                key.is_some() && key == self.call_of(*value).once_key()
            }
            (Reply::Unlocked, _) => self.calls[call].locks.is_empty(),
            (Reply::Compensated, Some(body)) => self.bodies[body].compensation == Compensation::Finished,
            (Reply::Skipped, None) => {
                let mut locks = self.calls[call].locks.iter();
                locks.any(|lock| lock.has("skip") && self.may_time_out(call, lock))
            }
            (Reply::Queued(_), None) => true,
            (Reply::Compensated, None) | (Reply::Skipped | Reply::Queued(_), Some(_)) => false,
        }
    }

    /// Returns true if the call's body has ended in `state`, and was not compensated.
    fn has_ended_as(&self, call: usize, state: BodyState) -> bool {
        let Some(body) = self.direct_body(call) else {
            return false;
        };
        self.bodies[body].state == state && self.bodies[body].compensation == Compensation::NotStarted
    }

    fn loss_fits(&self, call: usize, error: &LockError) -> bool {
        let is_replaced = error.is_replaced() && self.may_be_replaced(call);
        let is_loss = !error.is_replaced() || self.calls[call].has("reentrant");
        let is_lost = is_loss && self.may_lose(call, key_of(error));
        if !is_replaced && !is_lost {
            return false;
        }
        if self.direct_body(call).is_none() {
            // A shutdown refuses such a call. But a worker's stop ends a lease for the same reason.
            return error.lost_reason() != Some(LostReason::Shutdown) || self.calls[call].has("reentrant");
        }
        let is_stopped = self.has_ended_as(call, BodyState::Stopped) || self.has_real_clock;
        let handles_loss = self.calls[call].has("compensate") || self.calls[call].has("continue");
        is_stopped && !handles_loss
    }

    /// Returns true if the program gives a cause for the refusal.
    fn refusal_has_cause(&self, call: usize, error: &LockError) -> bool {
        match self.calls[call].outcome {
            Outcome::Deadlock | Outcome::Conflict => {
                let key = key_of(error);
                let lock = self.calls[call].lock(key);
                let reports_conflicts = lock.is_some_and(|lock| {
                    if lock.has("on_timeout") {
                        error.is_deadlock()
                    } else {
                        !lock.has("skip") && !lock.has("queue")
                    }
                });
                reports_conflicts && self.has_rival(call, key)
            }
            Outcome::Reentered => self.wants_lock_that_it_cannot_reenter(call),
            Outcome::CannotCompensate => self.cannot_compensate(call),
            Outcome::ShutDown => !self.shut_down.is_empty(),
            Outcome::Unavailable => {
                let lock = error.key().and_then(|key| self.calls[call].lock(key.as_str()));
                let is_optional = lock.is_some_and(|lock| lock.has("on_unavailable"));
                // The release of a lost grant can wait on a dead connection for longer than
                // `outage_timeout`. The server replies meanwhile, so the body must not run.
                let meets_own_grant = error.to_string().contains("this process's earlier release");
                self.has_real_clock && (!is_optional || meets_own_grant)
            }
            _ => false,
        }
    }

    fn wants_lock_that_it_cannot_reenter(&self, call: usize) -> bool {
        for lock in &self.calls[call].locks {
            for body in self.ancestors(call) {
                if let Some(outer) = self.call_of(body).lock(&lock.key)
                    && !(lock.has("reentrant") && outer.is_exclusive())
                {
                    return true;
                }
            }
        }
        false
    }

    /// Returns true if the call's wait for `lock` is over, and another call may hold it.
    pub(super) fn may_time_out(&self, call: usize, lock: &Lock) -> bool {
        self.calls[call].began.elapsed() >= lock.wait() && self.has_rival(call, &lock.key)
    }

    fn has_rival(&self, call: usize, key: &str) -> bool {
        (0..self.calls.len()).any(|other| other != call && self.calls[other].wants(key))
    }

    fn value_is_returned(&mut self, call: usize, value: usize) {
        if let Some(key) = self.calls[call].once_key() {
            let first = *self.results.entry(key.to_owned()).or_insert(value);
            self.check(first == value, "a repeat gets the first result");
        }
    }
}

fn key_of(error: &LockError) -> &str {
    error.key().unwrap().as_str()
}
