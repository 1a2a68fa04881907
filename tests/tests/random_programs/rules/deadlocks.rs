//! A deadlock of two calls is found, and none is invented.

use std::collections::BTreeMap;

use crate::functions::Lock;
use crate::history::History;

/// A deadlock ends within 3 s and twenty round trips. That is this many checks, because a pause and
/// a round trip lie between two. A count stays right on a busy machine.
const CHECKS_PER_DEADLOCK: u32 = 20;

impl History {
    /// Call this at each interval.
    pub(crate) fn check_cycles(&mut self) {
        let waiting: Vec<_> = (0..self.calls.len()).filter(|call| self.is_waiting(*call)).collect();
        let mut cycles = BTreeMap::new();
        for &one in &waiting {
            for &other in &waiting {
                if one < other && self.blocks(one, other) && self.blocks(other, one) {
                    let age = self.cycles.get(&(one, other)).map_or(0, |age| age + 1);
                    self.check(
                        age <= CHECKS_PER_DEADLOCK,
                        "a cycle of two exclusive locks is found in time",
                    );
                    cycles.insert((one, other), age);
                }
            }
        }
        self.cycles = cycles;
    }

    fn is_waiting(&self, call: usize) -> bool {
        self.calls[call].caller_left.is_none() && self.direct_body(call).is_none()
    }

    /// Returns true if a body around the call `holder` has an exclusive lock that `waiter` wants
    /// first. From outside, nobody can see which of its lower locks a call waits for.
    fn blocks(&self, holder: usize, waiter: usize) -> bool {
        self.calls[waiter].locks.iter().any(|lock| {
            let is_awaited = lock.attribute == 0 && lock.has("retry\"") && !self.ancestor_has(waiter, &lock.key);
            is_awaited && self.holds_while_waiting(holder, &lock.key)
        })
    }

    fn holds_while_waiting(&self, call: usize, key: &str) -> bool {
        let holds = |body| self.call_of(body).lock(key).is_some_and(Lock::is_exclusive) && self.is_holding(body);
        !self.may_be_forced(call, key) && self.surrounding(call).into_iter().any(holds)
    }

    /// The call has failed to end a deadlock, in which it waited for `key`.
    pub(super) fn deadlock_is_reported(&mut self, call: usize, key: &str) {
        self.check(
            self.may_be_in_cycle(call, key) || !self.forced.is_empty(),
            "no deadlock is invented",
        );
        self.check(
            self.warnings("deadlock", &self.calls[call]) > 0,
            "a deadlock is a warning",
        );
    }

    /// Returns true if another call may have held `key`, and waited for a lock of this one.
    fn may_be_in_cycle(&self, call: usize, key: &str) -> bool {
        let Some(wanted) = self.calls[call].lock(key) else {
            return false;
        };
        let began = self.calls[call].began;
        self.calls.iter().enumerate().any(|(id, other)| {
            let is_concurrent = other.has("queue") || other.caller_left.is_none_or(|left| left >= began);
            let closes_cycle =
                |theirs: &Lock| self.may_hold(id, key, theirs) && self.may_hold(call, &theirs.key, wanted);
            is_concurrent && other.locks.iter().any(closes_cycle)
        })
    }

    /// Returns true if the call may hold `key` exclusively while it waits for `wanted`.
    fn may_hold(&self, call: usize, key: &str, wanted: &Lock) -> bool {
        if let Some(own) = self.calls[call].lock(key)
            && own.attribute < wanted.attribute
            && own.is_exclusive()
        {
            return true;
        }
        self.ancestors(call)
            .any(|body| self.call_of(body).lock(key).is_some_and(Lock::is_exclusive))
    }
}
