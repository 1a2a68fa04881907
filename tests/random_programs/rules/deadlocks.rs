//! A deadlock of two calls is found, and none is invented.

use std::collections::BTreeMap;

use crate::functions::Lock;
use crate::history::History;

/// A deadlock ends within 3 s and twenty round trips. That is this many checks, because a pause and
/// a round trip lie between two. A count stays right on a busy machine.
const CHECKS_PER_DEADLOCK: u32 = 20;

/// A call that waits for the keys of one attribute.
struct Wait {
    call: usize,
    /// The exclusive keys of its upper attributes, and of the bodies around it.
    held: Vec<String>,
    wanted: Vec<String>,
}

impl History {
    /// Call this at each interval.
    pub(crate) fn check_cycles(&mut self) {
        let waiting = (0..self.calls.len()).filter(|call| self.is_waiting(*call));
        let waits: Vec<_> = waiting.map(|call| self.wait_of(call)).collect();
        let mut cycles = BTreeMap::new();
        for (index, one) in waits.iter().enumerate() {
            for other in &waits[index + 1..] {
                if self.blocks(one, other) && self.blocks(other, one) {
                    let pair = (one.call, other.call);
                    let age = self.cycles.get(&pair).map_or(0, |age| age + 1);
                    self.check(
                        age <= CHECKS_PER_DEADLOCK,
                        "a cycle of two exclusive locks is found in time",
                    );
                    cycles.insert(pair, age);
                }
            }
        }
        self.cycles = cycles;
    }

    /// Returns true if the call has no body yet, and is still polled.
    fn is_waiting(&self, call: usize) -> bool {
        self.calls[call].caller_left.is_none()
            && self.direct_body(call).is_none()
            && !self.calls[call].locks.is_empty()
            && !self.surrounding(call).into_iter().any(|body| self.must_stop(body))
    }

    /// Returns true if `waiter` waits for a lock that `holder` keeps exclusively while it waits.
    fn blocks(&self, holder: &Wait, waiter: &Wait) -> bool {
        waiter
            .wanted
            .iter()
            .any(|key| holder.held.contains(key) && !self.may_be_forced(holder.call, key))
    }

    fn wait_of(&self, call: usize) -> Wait {
        let locks = &self.calls[call].locks;
        let acquired = self.acquired_attributes(call);
        let mut held = Vec::new();
        let mut wanted = Vec::new();
        for lock in locks.iter().filter(|lock| !self.ancestor_has(call, &lock.key)) {
            if lock.attribute < acquired && lock.is_exclusive() && !self.has_given_up_lock(call, lock) {
                held.push(lock.key.clone());
            } else if lock.attribute == acquired && lock.has("retry\"") {
                wanted.push(lock.key.clone());
            }
        }
        for body in self.surrounding(call) {
            for lock in &self.call_of(body).locks {
                if lock.is_exclusive() && self.is_holding(body) {
                    held.push(lock.key.clone());
                }
            }
        }
        Wait { call, held, wanted }
    }

    /// Returns how many attributes, from the top, a call without a body has passed. Only the
    /// library's log shows that.
    fn acquired_attributes(&self, call: usize) -> usize {
        let locks = &self.calls[call].locks;
        let last = locks.last().unwrap().attribute;
        for attribute in 0..last {
            // The log names an attribute's first key.
            if let Some(lock) = locks.iter().find(|lock| lock.attribute == attribute)
                && !self.may_reenter(call, lock)
                && !self.has_logged_grant(call, &lock.key)
                && !self.has_given_up_lock(call, lock)
            {
                return attribute;
            }
        }
        last
    }

    pub(super) fn has_logged_grant(&self, call: usize, key: &str) -> bool {
        self.has_logged(call, key, "lock acquired")
    }

    /// Returns true if the call goes on without `lock`, because its wait has ended.
    pub(super) fn has_given_up_lock(&self, call: usize, lock: &Lock) -> bool {
        lock.runs_after_timeout() && self.has_logged(call, &lock.key, "the lock is held by another caller")
    }

    fn has_logged(&self, call: usize, key: &str, text: &str) -> bool {
        let events = self.traces.events(|event| {
            let innermost_call = event.spans.iter().rfind(|(name, _)| *name == "call");
            event.fields.say(text)
                && event.fields.get("key") == key
                && innermost_call.is_some_and(|(_, fields)| fields.get("id") == call.to_string())
        });
        !events.is_empty()
    }

    /// If the log changed, no cycle through an upper lock would be seen any more.
    pub(super) fn check_grants_are_logged(&mut self, call: usize) {
        let last = self.calls[call].locks.last().unwrap().attribute;
        self.check(self.acquired_attributes(call) == last, "each grant is logged");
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
            // The other call may have gone on without its lock since.
            let wanted_by_other = other.node.function.locks(other.node.keys);
            is_concurrent && wanted_by_other.iter().any(closes_cycle)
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
