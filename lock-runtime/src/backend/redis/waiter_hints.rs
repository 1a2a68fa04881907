//! Tracks which locks probably have waiters, so that their next acquire respects the wait queue.
//!
//! A plain SET ignores the wait queue. That is usually harmless, because a release passes the lock
//! directly to the next waiter. But a lock with waiters can be briefly free, for example when
//! `hold_at_least` ends. A process that acquires in a loop would then overtake the waiters.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};

const SLOTS: usize = 256;

/// The hashed names of locks that probably have waiters. If two names map to the same slot, the
/// older one is forgotten. The only harm is that the next acquire of the forgotten lock may
/// overtake its waiters.
pub(super) struct WaiterHints([AtomicU64; SLOTS]);

impl WaiterHints {
    pub(super) fn new() -> Self {
        Self([const { AtomicU64::new(0) }; SLOTS])
    }

    pub(super) fn insert(&self, name: &str) {
        let (slot, hash) = self.slot(name);
        slot.store(hash, Ordering::Relaxed);
    }

    pub(super) fn remove(&self, name: &str) -> bool {
        let (slot, hash) = self.slot(name);
        let is_there = slot.load(Ordering::Relaxed) == hash;
        if is_there {
            slot.store(0, Ordering::Relaxed);
        }
        is_there
    }

    fn slot(&self, name: &str) -> (&AtomicU64, u64) {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(name);
        (&self.0[usize::from(hash.to_le_bytes()[0]) % SLOTS], hash)
    }
}
