//! Limits the first requests of calls that do not wait for each other: readers of one lock, and calls with `once`.
//!
//! In a crowd, the backend would have all of those requests in its backlog, and making and shedding them would take the time that the
//! others need. A call that waits here has made nothing yet.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use tokio::sync::Semaphore;

use crate::mutex::Mutex;

/// For each lock. More than a connection has in flight, so that a single burst is no slower for it. The unit tests need no crowd of that
/// size.
pub(super) const MAX_READER_REQUESTS: usize = if cfg!(test) { 256 } else { 8_192 };
/// For all locks. As many as a connection has acquires in flight: more reads would only add to its backlog.
#[cfg(feature = "queue")]
pub(super) const MAX_RESULT_READS: usize = MAX_READER_REQUESTS / 2;

pub(crate) struct FirstRequestLimits {
    readers: Mutex<HashMap<String, Weak<Semaphore>>>,
    /// A call with `once` has a permit during its first read of the result, and never while it waits for a lock.
    #[cfg(feature = "queue")]
    pub(crate) result_reads: Arc<Semaphore>,
}

impl Default for FirstRequestLimits {
    fn default() -> Self {
        Self {
            readers: Mutex::default(),
            #[cfg(feature = "queue")]
            result_reads: Arc::new(Semaphore::new(MAX_RESULT_READS)),
        }
    }
}

impl FirstRequestLimits {
    /// Returns the semaphore that a reader must pass. `None`: the whole manager has few acquires pending.
    pub(super) fn readers(&self, name: &str, pending_acquires: usize) -> Option<Arc<Semaphore>> {
        if pending_acquires < MAX_READER_REQUESTS {
            return None;
        }
        let mut by_name = self.readers.lock();
        if let Some(semaphore) = by_name.get(name).and_then(Weak::upgrade) {
            return Some(semaphore);
        }
        // Before the map grows, so the cost for each call is constant.
        if by_name.len() == by_name.capacity() {
            by_name.retain(|_, semaphore| semaphore.strong_count() > 0);
            let len = by_name.len();
            by_name.reserve(len);
        }
        let semaphore = Arc::new(Semaphore::new(MAX_READER_REQUESTS));
        by_name.insert(name.to_owned(), Arc::downgrade(&semaphore));
        Some(semaphore)
    }
}
