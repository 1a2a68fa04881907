//! The commits of the transactions that are tied to one lease.
//!
//! A tied transaction commits only if the lease has no successor, so its success stands even if the
//! lease is lost meanwhile. The body must learn of it, or the call would report a loss and its
//! caller would repeat the work.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio_util::task::TaskTracker;
#[cfg(feature = "__sqlx")]
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::background::clock::BootInstant;

/// How long a lost lease waits for its running commits.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Commits {
    /// Has a token for each commit, until its outcome is ready for the body.
    running: TaskTracker,
    /// Counts each success before the body can see it.
    successes: AtomicU32,
    /// The end of [`COMMIT_TIMEOUT`]. All calls that share the lease have the same one, so that
    /// their waits do not add up.
    deadline: OnceLock<BootInstant>,
}

impl Commits {
    /// Registers a commit. Drop the token after its outcome has been sent to the body.
    #[cfg(feature = "__sqlx")]
    pub(crate) fn begin(&self) -> TaskTrackerToken {
        self.running.token()
    }

    /// Counts a success. Call this before it is sent to the body.
    #[cfg(feature = "__sqlx")]
    pub(crate) fn succeed(&self) {
        self.successes.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn successes(&self) -> u32 {
        self.successes.load(Ordering::SeqCst)
    }

    /// Returns the number of successes, if a poll that starts now will see all of them.
    pub(crate) fn delivered(&self) -> Option<u32> {
        Some(self.successes()).filter(|_| self.running.is_empty())
    }

    /// Returns the running commits, or `None` if there are none.
    pub(crate) fn running(&self) -> Option<TaskTracker> {
        // `TaskTracker::wait` returns only after `close`. A closed tracker still counts new tokens.
        self.running.close();
        (!self.running.is_empty()).then(|| self.running.clone())
    }

    /// Returns until when the loss of this lease waits for commits.
    pub(crate) fn deadline(&self, now: BootInstant) -> BootInstant {
        *self.deadline.get_or_init(|| now.plus(COMMIT_TIMEOUT))
    }
}
