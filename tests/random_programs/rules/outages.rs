//! When a call may go on without a lock, and what its body then sees.

use lock_runtime::Lease;
use tokio::time::Instant;

use crate::functions::Lock;
use crate::history::History;

impl History {
    /// Call this before a body starts. Forgets the locks that its call has gone on without.
    pub(crate) fn find_missing_locks(
        &mut self,
        call: usize,
        current: Option<&Lease>,
        was_away: impl Fn(&Lock, Instant) -> bool,
    ) {
        for lock in self.calls[call].locks.clone() {
            let is_optional = lock.has("on_unavailable") || lock.runs_after_timeout();
            if !is_optional || self.has_logged_grant(call, &lock.key) {
                continue;
            }
            self.note(format!("call {call} goes on without {}", lock.key));
            self.calls[call].locks.retain(|other| other.key != lock.key);
            if self.has_given_up_lock(call, &lock) {
                self.check(
                    self.may_time_out(call, &lock),
                    "a body runs beside a holder only after its wait",
                );
                self.call_meets_holder(call, &lock);
            } else {
                self.check(
                    lock.has("on_unavailable") && was_away(&lock, self.calls[call].began),
                    "no body runs unlocked unless its server was away",
                );
            }
            self.check(
                self.warnings("runs without its lock", &self.calls[call]) > 0,
                "a run without a lock is a warning",
            );
            self.check(
                current.is_none_or(|lease| lease.fence_of(&lock.key).is_none()),
                "`current` has no fencing token for a missing lock",
            );
        }
        if self.calls[call].locks.is_empty() {
            let caller = self.calls[call].parent.map(|body| &self.bodies[body].lease);
            self.check(
                current.map(Lease::fence) == caller.map(Lease::fence),
                "without a lock, `current` is the caller's lease",
            );
        }
    }
}
