//! [`Commits`]: the commits of tied transactions that count for one call.
//!
//! A tied transaction commits only if the lease has no successor, so its success stands even if the
//! lease is lost meanwhile. The body must learn of it, or the call would report a loss and its
//! caller would repeat the work. So must each enclosing call that shares a lease with it. No other
//! body is polled for that commit, not even a sibling that shares the lease.

#[cfg(feature = "__sqlx")]
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::task::AtomicWaker;

#[cfg(feature = "__sqlx")]
use super::ambient;
use crate::sync::Mutex;

/// The commits that count for one call. Only its body waits for them.
#[derive(Default)]
pub(super) struct Commits {
    count: Mutex<Count>,
    /// Wakes the body when a commit has ended.
    body: AtomicWaker,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Count {
    /// The commits whose outcome is not yet ready for the body.
    pub(super) running: u32,
    /// A success is counted before the body can see it, and so while it is still `running`.
    pub(super) successes: u64,
    /// How many of the successes the body has had the chance to see.
    pub(super) seen: u64,
}

impl Commits {
    pub(super) fn count(&self) -> Count {
        *self.count.lock()
    }

    pub(super) fn mark_seen(&self, successes: u64) {
        self.count.lock().seen = successes;
    }

    pub(super) fn register(&self, body: &Waker) {
        self.body.register(body);
    }

    /// Returns `Ready` once no commit is running.
    pub(super) fn poll_ended(&self, context: &Context<'_>) -> Poll<()> {
        self.register(context.waker());
        match self.count().running {
            0 => Poll::Ready(()),
            _ => Poll::Pending,
        }
    }
}

/// The calls for which the commit of one transaction counts.
#[cfg(feature = "__sqlx")]
#[derive(Default)]
pub(crate) struct CommitOwners(Vec<Arc<Commits>>);

#[cfg(feature = "__sqlx")]
impl CommitOwners {
    /// Returns the call whose body is running, and each enclosing call that shares a lease with it.
    /// The loss of that lease stops both, so the outer call must wait too.
    pub(crate) fn here() -> Self {
        ambient::with_holds(|holds| {
            // A call whose `keys` is empty runs as a part of its caller.
            let mut holds = holds.filter(|hold| hold.lease().is_some());
            let Some(innermost) = holds.next() else {
                return Self::default();
            };
            let mut owners = vec![Arc::clone(innermost.commits_or_init())];
            for outer in holds {
                if outer.shares_lease_with(innermost) {
                    owners.push(Arc::clone(outer.commits_or_init()));
                }
            }
            Self(owners)
        })
    }

    pub(crate) fn merge(&mut self, other: Self) {
        for commits in other.0 {
            if !self.0.iter().any(|known| Arc::ptr_eq(known, &commits)) {
                self.0.push(commits);
            }
        }
    }

    pub(crate) fn begin_commit(self) -> RunningCommit {
        for commits in &self.0 {
            commits.count.lock().running += 1;
        }
        RunningCommit(self)
    }
}

/// A commit that its calls wait for if they lose a lease. Drop this after the outcome has been sent
/// to the body.
#[cfg(feature = "__sqlx")]
pub(crate) struct RunningCommit(CommitOwners);

#[cfg(feature = "__sqlx")]
impl RunningCommit {
    /// Call this before the success is sent to the body.
    pub(crate) fn record_success(&self) {
        let Self(CommitOwners(owners)) = self;
        for commits in owners {
            let mut count = commits.count.lock();
            debug_assert!(count.running > 0, "a success is counted while its commit is running");
            count.successes += 1;
        }
    }
}

#[cfg(feature = "__sqlx")]
impl Drop for RunningCommit {
    fn drop(&mut self) {
        let Self(CommitOwners(owners)) = self;
        for commits in owners {
            commits.count.lock().running -= 1;
            // Poll the body even if it no longer awaits this commit. Otherwise the success would
            // excuse a poll after a much later loss.
            commits.body.wake();
        }
    }
}
