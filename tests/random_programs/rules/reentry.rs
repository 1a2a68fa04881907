//! A call for a lock of a surrounding body joins that lease, or is refused at once.

use crate::functions::Lock;
use crate::history::History;

impl History {
    /// Call this when a body starts that is no job.
    pub(super) fn check_reentry(&mut self, body: usize) {
        let call = self.bodies[body].call;
        for lock in &self.calls[call].locks.clone() {
            if let Some(outer) = self.surrounding_holder(call, lock) {
                let fence = |body: usize| self.bodies[body].lease.fence_of(&lock.key);
                self.check(
                    lock.has("reentrant") && fence(body) == fence(outer),
                    "a body has its caller's key only by re-entering that lease",
                );
            }
        }
    }

    /// The call has given up, because somebody holds `lock`.
    pub(super) fn call_meets_holder(&mut self, call: usize, lock: &Lock) {
        self.check(
            self.surrounding_holder(call, lock).is_none(),
            "no call competes with a surrounding body",
        );
    }

    /// Returns the innermost body around the call that has this key from the same manager.
    fn surrounding_holder(&self, call: usize, lock: &Lock) -> Option<usize> {
        self.surrounding(call).into_iter().find(|body| {
            let outer = self.call_of(*body).lock(&lock.key);
            outer.is_some_and(|outer| outer.manager() == lock.manager())
        })
    }
}
