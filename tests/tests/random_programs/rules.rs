//! What users are promised. No rule knows a particular function, only its options.

use std::time::Duration;

use lock_runtime::LockError;
use lock_runtime::jobs::JobOutcome;

use crate::functions::{Error, Lock, Reply};
use crate::history::{BodyState, Call, Compensation, History, Outcome};

/// A deadlock ends within 3 s and twenty round trips. That is this many checks, because a pause and
/// a round trip lie between two. A count stays right on a busy machine.
const CHECKS_PER_DEADLOCK: u32 = 20;
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(150);

impl History {
    pub(crate) fn body_starts(&mut self, body: usize) {
        let (call, worker) = (self.bodies[body].call, self.bodies[body].worker);
        match worker {
            Some(worker) => {
                self.check(!self.stopped.contains(&worker), "a worker that stops starts no job");
                let is_done = self
                    .bodies_of(call)
                    .any(|run| self.bodies[run].state == BodyState::Succeeded);
                self.check(
                    !is_done || self.has_real_clock,
                    "a job that has succeeded does not run again",
                );
            }
            None => self.check(
                self.calls[call].caller_left.is_none(),
                "no body starts after its caller has left",
            ),
        }
        let is_nested = worker.is_none() && self.calls[call].parent.is_some();
        let is_open = !self.shut_down.contains(&self.bodies[body].replica);
        // A direct `"queue"` call may already have its lock while it asks for earlier jobs.
        let may_have_begun = worker.is_none() && self.calls[call].locks.iter().all(|lock| lock.has("queue"));
        self.check(
            is_open || is_nested || may_have_begun,
            "only a nested body starts during a shutdown",
        );

        let locks = self.calls[call].locks.clone();
        let rank = |lock: &&Lock| (lock.is_exclusive(), lock.attribute);
        let main = &locks.iter().rev().max_by_key(rank).unwrap().key;
        let lease = &self.bodies[body].lease;
        self.check(
            lease.key().as_str() == main && lease.fence_of(main) == Some(lease.fence()),
            "`key` and `fence` are those of the lowest exclusive lock",
        );
        for lock in &locks {
            self.check(
                !self.results.contains_key(&lock.key),
                "no body runs for a cached result",
            );
            if !self.may_be_forced(call, &lock.key) && !self.may_reenter(call, lock) {
                self.check_new_holder(body, lock);
            }
        }
    }

    fn check_new_holder(&mut self, body: usize, lock: &Lock) {
        let (key, fence) = (&lock.key, self.bodies[body].lease.fence_of(&lock.key));
        let (mut holders, mut is_compatible, mut rises) = (1, true, fence.is_some());
        for earlier in 0..body {
            let call = self.bodies[earlier].call;
            let Some(theirs) = self.calls[call].lock(key) else {
                continue;
            };
            if self.is_holding(earlier) && !self.may_be_forced(call, key) {
                holders += 1;
                is_compatible &= theirs.capacity() == lock.capacity();
            }
            if lock.is_exclusive() || theirs.is_exclusive() {
                rises &= self.bodies[earlier].lease.fence_of(key) < fence;
            }
        }
        // A lease that is held now was also held while the others were looked at.
        if self.is_holding(body) {
            self.check(
                is_compatible && holders <= lock.capacity(),
                "incompatible leases never overlap",
            );
            self.check(rises, "fencing tokens rise");
        }
    }

    pub(crate) fn body_is_polled(&mut self, body: usize) {
        let may_be_lost = self.has_real_clock || self.call_of(body).has("continue");
        self.check(
            may_be_lost || self.is_holding(body),
            "no body is polled without its lease",
        );
    }

    /// Finds out who has dropped a body that has not finished.
    pub(crate) fn body_is_dropped(&mut self, body: usize) -> BodyState {
        let (id, call) = (self.bodies[body].call, self.call_of(body));
        let is_lost = !self.is_holding(body) && !call.has("continue");
        // A shield protects only the leases that were acquired inside it.
        let has_own_lease = call.locks.iter().any(|lock| !self.may_reenter(id, lock));
        let limit = call.node.shield.filter(|_| has_own_lease).unwrap_or_default();
        let is_abandoned = match self.bodies[body].worker {
            Some(worker) => self.stopped.contains(&worker) || self.shut_down.contains(&worker.0),
            None => call.caller_left.is_some_and(|left| left.elapsed() >= limit),
        };
        let is_cancelled = self.bodies[body].worker.is_none() && call.node.shield.is_none() && {
            let parent = call.parent.map(|parent| self.bodies[parent].state);
            call.has_timed_out || parent == Some(BodyState::Cancelled)
        };
        // A shield that has nothing to protect drops its body at once.
        let is_unprotected = call.node.shield.is_some() && !has_own_lease && !call.has("compensate") && !is_lost;
        self.check(is_lost || is_abandoned, "no body is dropped without a cause");
        if is_cancelled || is_unprotected {
            BodyState::Cancelled
        } else {
            BodyState::Stopped
        }
    }

    /// Returns the body that is compensated.
    pub(crate) fn compensation_starts(&mut self, call: usize, replica: usize) -> Option<usize> {
        let body = self.bodies_of(call).rfind(|body| {
            let body = &self.bodies[*body];
            let has_ended_late = self.has_real_clock && body.state != BodyState::Running;
            (body.replica, body.compensation) == (replica, Compensation::NotStarted)
                && (body.state == BodyState::Stopped || has_ended_late)
        });
        self.check(
            body.is_some(),
            "a compensation runs once, and after its body was stopped",
        );
        body
    }

    pub(crate) fn call_returns(&mut self, id: usize, result: &Result<Reply, Error>) -> Outcome {
        let (call, body) = (&self.calls[id], self.direct_body(id));
        let ended = body.map(|body| (self.bodies[body].state, self.bodies[body].compensation));
        let has_ended_as = |state| ended == Some((state, Compensation::NotStarted));
        let once = call
            .locks
            .iter()
            .find(|lock| lock.has("once"))
            .map(|lock| lock.key.clone());
        let (outcome, fits) = match result {
            Ok(Reply::Value(value)) if body == Some(*value) => (Outcome::Succeeded, has_ended_as(BodyState::Succeeded)),
            Ok(Reply::Value(value)) => {
                let is_for_key = once
                    .as_ref()
                    .is_some_and(|key| self.call_of(*value).lock(key).is_some());
                (Outcome::Cached, body.is_none() && is_for_key)
            }
            Ok(Reply::Compensated) => (Outcome::Compensated, matches!(ended, Some((_, Compensation::Finished)))),
            Ok(Reply::Skipped) => (
                Outcome::Skipped,
                body.is_none()
                    && call
                        .locks
                        .iter()
                        .any(|lock| lock.has("skip") && self.has_rival(id, &lock.key)),
            ),
            Ok(Reply::Queued(_)) => (Outcome::Queued, body.is_none()),
            Err(Error::Body) => (Outcome::Failed, has_ended_as(BodyState::Failed)),
            Err(Error::Lock(error)) if error.is_lost() => {
                let is_stopped = has_ended_as(BodyState::Stopped) || self.has_real_clock;
                let handles_loss = call.has("compensate") || call.has("continue");
                let fits = body.is_none() || (is_stopped && !handles_loss);
                (Outcome::Lost, fits && self.may_lose(id, error))
            }
            Err(Error::Lock(error)) => {
                let (outcome, has_cause) = self.refusal(id, error);
                (outcome, body.is_none() && has_cause)
            }
        };
        self.check(fits, "the result fits what the body did");
        match (result, once) {
            (Ok(Reply::Value(value)), Some(key)) => {
                let first = *self.results.entry(key).or_insert(*value);
                self.check(first == *value, "a repeat gets the first result");
            }
            (Err(Error::Lock(error)), _) if error.is_deadlock() => {
                let is_possible = self.may_be_in_cycle(id, error.key().unwrap().as_str());
                self.check(is_possible || !self.forced.is_empty(), "no deadlock is invented");
                self.check(
                    self.warnings("deadlock", &self.calls[id]) > 0,
                    "a deadlock is a warning",
                );
            }
            _ => {}
        }
        outcome
    }

    /// Returns true if something can have ended the lease that `error` names.
    fn may_lose(&self, call: usize, error: &LockError) -> bool {
        let key = error.key().unwrap().as_str();
        let is_disturbed = self.has_real_clock || !self.shut_down.is_empty() || self.may_be_forced(call, key);
        let is_own = |lock: &Lock| is_disturbed || lock.has("max_hold") || lock.has("renew");
        let is_reentered = self.calls[call].has("reentrant") && self.ancestor_has(call, key);
        is_reentered || self.calls[call].lock(key).is_some_and(is_own)
    }

    /// Returns the kind of a refusal, and whether the program gives a cause for it.
    fn refusal(&self, call: usize, error: &LockError) -> (Outcome, bool) {
        let key = error.key().map_or("", |key| key.as_str());
        let lock = self.calls[call].lock(key);
        let reports_conflict =
            lock.is_some_and(|lock| !lock.has("skip") && !lock.has("queue")) && self.has_rival(call, key);
        match error {
            _ if error.is_deadlock() => (Outcome::Deadlock, reports_conflict),
            _ if error.is_conflict() => (Outcome::Conflict, reports_conflict),
            _ if error.is_reentered() => {
                let is_held = self.calls[call].locks.iter().any(|lock| {
                    let mut outer = self
                        .ancestors(call)
                        .filter_map(|body| self.call_of(body).lock(&lock.key));
                    outer.any(|outer| !(lock.has("reentrant") && outer.is_exclusive()))
                });
                (Outcome::Reentered, is_held)
            }
            LockError::ShutDown { .. } => (Outcome::ShutDown, !self.shut_down.is_empty()),
            _ if error.is_unavailable() => (Outcome::Unavailable, self.has_real_clock),
            _ => (Outcome::OtherError, false),
        }
    }

    fn has_rival(&self, call: usize, key: &str) -> bool {
        (0..self.calls.len()).any(|other| other != call && self.calls[other].lock(key).is_some())
    }

    /// Returns true if another call may have held `key`, and waited for a lock of this one.
    fn may_be_in_cycle(&self, call: usize, key: &str) -> bool {
        // What a call may hold while it waits for `wanted`: its ancestors' and its upper locks.
        let may_hold = |call: usize, wanted: &Lock, key: &str| {
            let upper = self.calls[call]
                .lock(key)
                .filter(|lock| lock.attribute < wanted.attribute);
            let outer = self.ancestors(call).filter_map(|body| self.call_of(body).lock(key));
            outer.chain(upper).any(Lock::is_exclusive)
        };
        let own = &self.calls[call];
        let Some(wanted) = own.lock(key) else { return false };
        self.calls.iter().enumerate().any(|(id, other)| {
            let is_concurrent = other.has("queue") || other.caller_left.is_none_or(|left| left >= own.began);
            let closes_cycle = |theirs: &Lock| may_hold(id, theirs, key) && may_hold(call, wanted, &theirs.key);
            is_concurrent && other.locks.iter().any(closes_cycle)
        })
    }

    pub(crate) fn check_cycles(&mut self) {
        let waits = |id: &usize| self.calls[*id].caller_left.is_none() && self.direct_body(*id).is_none();
        let waiting: Vec<_> = (0..self.calls.len()).filter(waits).collect();
        let pairs = waiting
            .iter()
            .flat_map(|one| waiting.iter().map(|other| (*one, *other)));
        let is_cycle = |&(one, other): &_| one < other && self.blocks(one, other) && self.blocks(other, one);
        let cycles: Vec<_> = pairs.filter(is_cycle).collect();
        self.cycles.retain(|pair, _| cycles.contains(pair));
        for pair in cycles {
            let age = *self.cycles.entry(pair).and_modify(|age| *age += 1).or_default();
            self.check(
                age <= CHECKS_PER_DEADLOCK,
                "a cycle of two exclusive locks is found in time",
            );
        }
    }

    /// Returns true if a body around the call `holder` has an exclusive lock that `waiter` wants
    /// first. From outside, nobody can see which of its lower locks a call waits for.
    fn blocks(&self, holder: usize, waiter: usize) -> bool {
        let is_awaited =
            |lock: &&Lock| lock.attribute == 0 && lock.has("retry\"") && !self.ancestor_has(waiter, &lock.key);
        self.calls[waiter]
            .locks
            .iter()
            .filter(is_awaited)
            .any(|Lock { key, .. }| {
                let holds =
                    |body| self.call_of(body).lock(key).is_some_and(Lock::is_exclusive) && self.is_holding(body);
                !self.may_be_forced(holder, key) && self.surrounding(holder).any(holds)
            })
    }

    pub(crate) fn job_ends(&mut self, call: usize, outcome: &JobOutcome) {
        let runs: Vec<_> = self.bodies_of(call).map(|body| &self.bodies[body]).collect();
        let has_succeeded = runs.iter().any(|run| run.state == BodyState::Succeeded);
        if let JobOutcome::Dead { .. } = outcome {
            let has_failed =
                runs.len() >= self.calls[call].node.function.attempts() && (!has_succeeded || self.has_real_clock);
            self.check(has_failed, "a dead letter has had a failed run for each attempt");
        } else {
            let has_run = has_succeeded || runs.iter().any(|run| run.compensation == Compensation::Finished);
            self.check(*outcome == JobOutcome::Done && has_run, "each job runs");
        }
    }

    pub(crate) fn program_ends(&mut self) {
        // The warning of a shield cannot name the functions inside it.
        let has_shield_warned = !self.traces.warnings("shield's `limit`").is_empty();
        let may_exceed_limit = |call: usize| {
            let mut around = self
                .ancestors(call)
                .map(|body| self.call_of(body))
                .chain([&self.calls[call]]);
            has_shield_warned && around.any(|call| call.node.shield.is_some() && call.outcome == Outcome::NotReturned)
        };
        let half_done: Vec<&Call> = (self.bodies.iter())
            .filter(|body| body.state == BodyState::Stopped && body.compensation != Compensation::Finished)
            .filter(|body| !may_exceed_limit(body.call))
            .map(|body| &self.calls[body.call])
            .filter(|call| call.has("compensate"))
            .collect();
        let is_reported = |call: &&Call| {
            let same = half_done
                .iter()
                .filter(|other| other.node.function.name == call.node.function.name);
            self.warnings("compensation was dropped", call) >= same.count()
        };
        let is_explained = half_done.iter().all(is_reported);
        self.check(is_explained, "a stopped body is compensated, or a warning says why not");
    }
}
