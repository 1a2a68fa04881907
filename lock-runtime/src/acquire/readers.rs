//! Limits the first requests that readers of one lock have on their way.
//!
//! Readers do not wait for each other's requests. In a crowd, the backend would have all of them in its backlog, and making and
//! shedding those would take the time that the others need. A call that waits here has made nothing yet.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use tokio::sync::Semaphore;

use crate::mutex::Mutex;

/// More than a connection has in flight, so that a single burst is no slower for it. The unit tests need no crowd of that size.
pub(super) const MAX_FIRST_REQUESTS: usize = if cfg!(test) { 256 } else { 8_192 };

#[derive(Default)]
pub(super) struct ReaderLimits {
    by_name: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl ReaderLimits {
    /// Returns the semaphore that a reader must pass. `None`: the whole manager has few acquires pending.
    pub(super) fn semaphore(&self, name: &str, pending_acquires: usize) -> Option<Arc<Semaphore>> {
        if pending_acquires < MAX_FIRST_REQUESTS {
            return None;
        }
        let mut by_name = self.by_name.lock();
        if let Some(semaphore) = by_name.get(name).and_then(Weak::upgrade) {
            return Some(semaphore);
        }
        // Before the map grows, so the cost for each call is constant.
        if by_name.len() == by_name.capacity() {
            by_name.retain(|_, semaphore| semaphore.strong_count() > 0);
            let len = by_name.len();
            by_name.reserve(len);
        }
        let semaphore = Arc::new(Semaphore::new(MAX_FIRST_REQUESTS));
        by_name.insert(name.to_owned(), Arc::downgrade(&semaphore));
        Some(semaphore)
    }
}
