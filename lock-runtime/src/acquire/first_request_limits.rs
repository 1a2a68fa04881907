//! Limits how many `once` calls, and how many readers of one lock, send their first request at the
//! same time. These requests bypass the wait queue.
//!
//! Without a limit, a burst would waste time building requests that the backend rejects as
//! overload. [`turns`](super::turns) limits the acquire tasks for one key in the same way.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::backend::BackendResult;
use crate::backend::backlog::overloaded;
use crate::background::clock::BootInstant;
use crate::background::runtime::BackgroundRuntime;
use crate::mutex::Mutex;

/// How many readers of one lock may send their first request concurrently. This limit does not
/// reduce throughput, because a connection's own limit on requests in flight is lower.
pub(super) const MAX_READER_REQUESTS: usize = if cfg!(test) { 256 } else { 8_192 };
/// The maximum number of concurrent reads of cached results, across all locks. With an 80 ms round
/// trip, this limit allows 25,000 calls per second, about what two cores can send.
#[cfg(feature = "once")]
pub(super) const MAX_RESULT_READS: usize = MAX_READER_REQUESTS / 4;

/// If no call gets a permit for this long, the permits in use no longer count. Either the server is
/// unreachable, or the calls that hold them are not being polled.
const STUCK_AFTER: Duration = Duration::from_millis(500);

/// What happens to the waiting calls if none gets a permit for [`STUCK_AFTER`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnStall {
    /// They compete for new permits. Letting all through would swamp a process that is only slow.
    Renew,
    /// All proceed. For a limit across locks, where one hanging cluster node must not delay the
    /// calls for other nodes.
    #[cfg(feature = "once")]
    Lift,
}

pub(crate) struct Limit {
    capacity: usize,
    on_stall: OnStall,
    /// [`Self::watch`] closes and replaces this semaphore.
    permits: Mutex<Arc<Semaphore>>,
    /// How many calls have got past the limit after waiting. `watch` detects a stall when this
    /// stops growing.
    passed: AtomicU64,
    is_watched: AtomicBool,
    /// While this is set, it is no stall if no call gets a permit.
    expects_delay: AtomicBool,
}

/// Allows one call to proceed. Keeps the `Limit` alive, because
/// `FirstRequestLimits::readers` holds only a `Weak`.
pub(crate) struct Permit {
    _permit: OwnedSemaphorePermit,
    _limit: Arc<Limit>,
}

impl Limit {
    pub(super) fn for_one_lock(capacity: usize) -> Arc<Self> {
        Self::new(capacity, OnStall::Renew)
    }

    fn new(capacity: usize, on_stall: OnStall) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            on_stall,
            permits: Mutex::new(Arc::new(Semaphore::new(capacity))),
            passed: AtomicU64::new(0),
            is_watched: AtomicBool::new(false),
            expects_delay: AtomicBool::new(false),
        })
    }

    pub(super) fn expect_delay(&self, expects: bool) {
        self.expects_delay.store(expects, Ordering::Relaxed);
    }

    pub(super) fn permits_in_use(&self) -> usize {
        self.capacity - self.permits.lock().available_permits()
    }

    fn permits(&self) -> Arc<Semaphore> {
        Arc::clone(&self.permits.lock())
    }

    pub(crate) fn try_pass(self: &Arc<Self>) -> Option<Permit> {
        Some(Permit {
            _permit: self.permits().try_acquire_owned().ok()?,
            _limit: Arc::clone(self),
        })
    }

    /// Waits for a [`Permit`]. Fails with an overload error at `until`. Returns `Ok(None)` if the
    /// call may proceed without one; see [`OnStall`].
    pub(super) async fn pass(
        self: Arc<Self>,
        background: &BackgroundRuntime,
        until: BootInstant,
    ) -> BackendResult<Option<Permit>> {
        loop {
            if let Some(permit) = self.try_pass() {
                return Ok(Some(permit));
            }
            // Get the semaphore before checking `is_watched`. When a `watch` task ends, it replaces
            // the semaphore. In the opposite order, this call could see the flag still set and
            // spawn no task, and then wait on the new semaphore, which no task watches.
            let permits = self.permits();
            if !self.is_watched.swap(true, Ordering::AcqRel) {
                background.spawn(Arc::clone(&self).watch(background.latency.at_least(STUCK_AFTER)));
            }
            let permit = background.timeout_at(until, permits.acquire_owned()).await;
            // An overloaded executor may run this call long after its permit arrived.
            if background.clock.now() >= until {
                return Err(overloaded());
            }
            if let Ok(permit) = permit.map_err(|_| overloaded())? {
                self.passed.fetch_add(1, Ordering::Relaxed);
                return Ok(Some(Permit {
                    _permit: permit,
                    _limit: self,
                }));
            }
            if self.on_stall != OnStall::Renew {
                return Ok(None);
            }
        }
    }

    /// Replaces all permits if no call gets one for a whole `interval`.
    async fn watch(self: Arc<Self>, interval: Duration) {
        loop {
            let before = self.passed.load(Ordering::Relaxed);
            tokio::time::sleep(interval).await;
            if self.passed.load(Ordering::Relaxed) == before && !self.expects_delay.load(Ordering::Relaxed) {
                break;
            }
        }
        // Clear `is_watched` before replacing the semaphore. In the opposite order, a call could
        // get the new semaphore while `is_watched` is still true. It would then start no `watch`
        // task, although this one is about to end.
        self.is_watched.store(false, Ordering::Release);
        let stuck = std::mem::replace(&mut *self.permits.lock(), Arc::new(Semaphore::new(self.capacity)));
        stuck.close();
    }
}

#[derive(Default)]
pub(crate) struct FirstRequestLimits {
    readers: Mutex<HashMap<String, Weak<Limit>>>,
    /// Limits how many `once` calls check for a cached result at the same time. Only a call's first
    /// read counts, so calls that are waiting for a lock do not use up the limit.
    #[cfg(feature = "once")]
    result_reads: std::sync::OnceLock<Arc<Limit>>,
}

impl FirstRequestLimits {
    #[cfg(feature = "once")]
    pub(crate) fn result_reads(&self) -> &Arc<Limit> {
        self.result_reads
            .get_or_init(|| Limit::new(MAX_RESULT_READS, OnStall::Lift))
    }

    /// Returns the limit for readers of the lock `name`. Returns `None` if the manager has too few
    /// pending acquires for any lock to reach the limit.
    pub(super) fn readers(&self, name: &str, pending_acquires: usize) -> Option<Arc<Limit>> {
        if pending_acquires < MAX_READER_REQUESTS {
            return None;
        }
        let mut by_name = self.readers.lock();
        if let Some(limit) = by_name.get(name).and_then(Weak::upgrade) {
            return Some(limit);
        }
        if by_name.len() == by_name.capacity() {
            by_name.retain(|_, limit| limit.strong_count() > 0);
            let len = by_name.len();
            by_name.reserve(len);
        }
        let limit = Limit::for_one_lock(MAX_READER_REQUESTS);
        by_name.insert(name.to_owned(), Arc::downgrade(&limit));
        Some(limit)
    }
}
