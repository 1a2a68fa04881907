//! When a tied transaction may commit, and which body must learn of that.

use std::time::Duration;

use lock_runtime::LockError;
use tokio::time::Instant;

use crate::history::{Commit, History};

/// A call waits 5 s for its commit after a loss. The rest is a margin between the two clocks.
const COMMIT_WAIT: Duration = Duration::from_millis(4_900);

impl History {
    pub(crate) fn tie_fails(&mut self, body: usize, error: &sqlx::Error) {
        self.note(format!("the tie of body {body} fails: {error}"));
        // All other errors are those of a busy database.
        if let sqlx::Error::Configuration(source) = error {
            let is_lost = source.downcast_ref().is_some_and(LockError::is_lost);
            self.check(
                is_lost && !self.bodies[body].lease.is_held(),
                "a tie is refused only for a lost lease",
            );
        }
    }

    pub(crate) fn commit_is_sent(&mut self, body: usize) {
        self.note(format!("body {body} commits"));
        self.bodies[body].commit = Commit::Sent {
            at: Instant::now(),
            is_superseded: self.has_successor(body),
        };
    }

    pub(crate) fn commit_returns(&mut self, body: usize, result: &sqlx::Result<()>) {
        self.note(format!("the commit of body {body} returns {result:?}"));
        if result.is_err() {
            self.bodies[body].commit = Commit::Failed;
            return;
        }
        self.check(
            matches!(
                self.bodies[body].commit,
                Commit::Sent {
                    is_superseded: false,
                    ..
                }
            ),
            "no transaction commits after another holder has taken over",
        );
        self.bodies[body].commit = Commit::Succeeded;
    }

    /// Returns true if a body has started with a later lease that excludes one of this body's.
    fn has_successor(&self, body: usize) -> bool {
        for lock in &self.call_of(body).locks {
            let fence = |body: usize| self.bodies[body].lease.fence_of(&lock.key);
            for other in 0..self.bodies.len() {
                if let Some(theirs) = self.call_of(other).lock(&lock.key)
                    && (lock.is_exclusive() || theirs.is_exclusive())
                    && fence(other) > fence(body)
                {
                    return true;
                }
            }
        }
        false
    }

    /// Returns true if a commit may earn the body a poll after a loss. That is its own commit, or
    /// that of a nested call which has re-entered one of its leases.
    pub(super) fn may_await_commit(&self, body: usize) -> bool {
        matches!(self.bodies[body].commit, Commit::Sent { .. }) || self.has_nested_commit(body)
    }

    fn has_nested_commit(&self, body: usize) -> bool {
        self.bodies.iter().any(|inner| {
            let mut locks = self.calls[inner.call].locks.iter();
            inner.commit != Commit::NotSent
                && self.ancestors(inner.call).any(|outer| outer == body)
                && locks.any(|lock| lock.has("reentrant") && self.call_of(body).lock(&lock.key).is_some())
        })
    }

    /// Call this when the library drops a body whose caller still waits.
    pub(super) fn loss_stops_body(&mut self, body: usize) {
        // A shutdown can cut the wait short. The poll that a nested commit has earned is the last,
        // even if it sends another commit.
        if let Commit::Sent { at, .. } = self.bodies[body].commit
            && at.elapsed() < COMMIT_WAIT
            && self.shut_down.is_empty()
            && !self.has_nested_commit(body)
        {
            self.bodies[body].commit = Commit::Withheld;
        }
    }

    /// Call this when the program has ended, with the bodies whose row is in the database.
    pub(crate) fn check_commits(&mut self, committed: &[usize]) {
        for body in 0..self.bodies.len() {
            let has_row = committed.contains(&body);
            match self.bodies[body].commit {
                Commit::NotSent => self.check(!has_row, "a dropped transaction is rolled back"),
                Commit::Succeeded => self.check(has_row, "a commit that succeeds is stored"),
                Commit::Withheld => self.check(!has_row, "a body learns of its commit, also after a loss"),
                // The outcome is unknown.
                Commit::Sent { .. } | Commit::Failed => {}
            }
        }
    }
}
