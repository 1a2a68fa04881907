//! When a body may start, be polled, and be dropped.

use std::time::Duration;

use tokio::time::Instant;

use crate::functions::Lock;
use crate::history::{BodyState, History};

/// The least time for which the exclusive locks of a dropped body stay held.
const KEPT_AT_LEAST: Duration = Duration::from_millis(100);

impl History {
    pub(crate) fn body_starts(&mut self, body: usize) {
        let call = self.bodies[body].call;
        match self.bodies[body].worker {
            Some(worker) => self.job_starts(call, worker),
            None => {
                let outlives_caller = self.calls[call].has("replace") && self.calls[call].node.shield.is_some();
                self.check(
                    self.calls[call].caller_left.is_none() || outlives_caller,
                    "no body starts after its caller has left",
                );
                self.check(
                    !self.cannot_compensate(call),
                    "no body starts whose compensation a caller would drop",
                );
                self.check_grants_are_logged(call);
                self.check_reentry(body);
            }
        }
        self.check(
            !self.shut_down.contains(&self.bodies[body].replica) || self.may_start_during_shutdown(body),
            "only a nested body starts during a shutdown",
        );
        self.check_main_lock(body);
        self.check_replacements(body);
        for lock in &self.calls[call].locks.clone() {
            self.check(
                !self.results.contains_key(&lock.key),
                "no body runs for a cached result",
            );
            if !self.may_be_forced(call, &lock.key) && !self.may_reenter(call, lock) {
                self.check_new_holder(body, lock);
            }
        }
    }

    fn may_start_during_shutdown(&self, body: usize) -> bool {
        if self.bodies[body].worker.is_some() {
            return false;
        }
        let call = self.call_of(body);
        // A direct `"queue"` call may already have its lock while it asks for earlier jobs.
        call.parent.is_some() || call.locks.iter().all(|lock| lock.has("queue"))
    }

    fn check_main_lock(&mut self, body: usize) {
        // Of equal items, `max_by_key` returns the last. The main key is its attribute's first.
        let locks = self.call_of(body).locks.iter().rev();
        let main = locks.max_by_key(|lock| (lock.is_exclusive(), lock.attribute)).unwrap();
        let lease = &self.bodies[body].lease;
        self.check(
            lease.key().as_str() == main.key && lease.fence_of(&main.key) == Some(lease.fence()),
            "`key` and `fence` are those of the lowest exclusive lock",
        );
    }

    fn check_new_holder(&mut self, body: usize, lock: &Lock) {
        let key = &lock.key;
        let fence = self.bodies[body].lease.fence_of(key);
        let mut holders = 1;
        let mut is_compatible = true;
        let mut rises = fence.is_some();
        let mut is_too_early = false;
        for earlier in 0..body {
            let call = self.bodies[earlier].call;
            let Some(theirs) = self.calls[call].lock(key) else {
                continue;
            };
            let is_holding = self.is_holding(earlier) || self.is_held_by_closure(earlier);
            if is_holding && !self.may_be_forced(call, key) {
                holders += 1;
                is_compatible &= theirs.capacity() == lock.capacity();
            }
            if theirs.is_exclusive() && !self.may_lose(call, key) {
                let dropped_at = self.bodies[earlier].dropped_at;
                is_too_early |= dropped_at.is_some_and(|at| at.elapsed() < KEPT_AT_LEAST);
            }
            if lock.is_exclusive() || theirs.is_exclusive() {
                rises &= self.bodies[earlier].lease.fence_of(key) < fence;
            }
        }
        self.check(!is_too_early, "an exclusive lock outlives a body that was dropped");
        // A lease that is held now was also held while the others were looked at.
        if self.is_holding(body) {
            self.check(
                is_compatible && holders <= lock.capacity(),
                "incompatible leases never overlap",
            );
            self.check(rises, "fencing tokens rise");
        }
    }

    /// A loss that is visible now is also visible to the library in this poll.
    pub(crate) fn call_is_polled(&mut self, call: usize) {
        if let Some(body) = self.direct_body(call)
            && self.must_stop(body)
        {
            self.bodies[body].is_known_lost = true;
        }
    }

    pub(crate) fn body_is_polled(&mut self, body: usize) {
        let is_lost = if self.has_real_clock {
            // The lease may have expired just after the library's check.
            self.bodies[body].is_known_lost
        } else {
            self.must_stop(body)
        };
        self.check(
            !is_lost || self.may_await_commit(body),
            "no body is polled without its lease",
        );
    }

    /// Call this at each interval. Nothing else may wake a body for a long time, so the loss must.
    pub(crate) fn check_lost_bodies(&mut self) {
        for body in 0..self.bodies.len() {
            if self.bodies[body].state == BodyState::Running && self.must_stop(body) {
                // A paused clock moves on to the next check only when every woken task has run.
                self.check(
                    !self.bodies[body].is_known_lost || self.has_real_clock,
                    "a body is dropped as soon as one of its leases is lost",
                );
                self.bodies[body].is_known_lost = true;
            }
        }
    }

    /// Finds out who has dropped a body that has not finished.
    pub(crate) fn body_is_dropped(&mut self, body: usize) -> BodyState {
        let is_lost = self.must_stop(body);
        let is_abandoned = self.is_abandoned(body);
        self.check(is_lost || is_abandoned, "no body is dropped without a cause");
        if !is_abandoned {
            self.loss_stops_body(body);
        }

        let call = self.call_of(body);
        let is_cancelled = if call.node.shield.is_some() {
            // A shield that has nothing to protect drops its body at once.
            !self.has_own_lease(body) && !call.has("compensate") && !is_lost
        } else {
            let parent = call.parent.map(|parent| self.bodies[parent].state);
            self.bodies[body].worker.is_none() && (call.has_timed_out || parent == Some(BodyState::Cancelled))
        };
        self.bodies[body].dropped_at = Some(Instant::now());
        if is_cancelled {
            BodyState::Cancelled
        } else {
            BodyState::Stopped
        }
    }

    /// Returns true if the body's worker has stopped, or if its caller has left and no shield
    /// protects it any more.
    fn is_abandoned(&self, body: usize) -> bool {
        if let Some(worker) = self.bodies[body].worker {
            return self.stopped.contains(&worker) || self.shut_down.contains(&worker.replica);
        }
        let call = self.call_of(body);
        let protected_for = match call.node.shield {
            // A shield protects only the leases that were acquired inside it.
            Some(limit) if self.has_own_lease(body) => limit,
            _ => Duration::ZERO,
        };
        call.caller_left.is_some_and(|left| left.elapsed() >= protected_for)
    }

    fn has_own_lease(&self, body: usize) -> bool {
        let call = self.bodies[body].call;
        self.calls[call].locks.iter().any(|lock| !self.may_reenter(call, lock))
    }
}
