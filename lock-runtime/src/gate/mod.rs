//! Checks [fences](Fence) where data is written, so that a former holder of a lock cannot overwrite newer data.
//!
//! A process can stand still after its last check of the lease, and write when somebody else holds the lock already. No lock
//! can prevent this; only the resource can refuse the write. So the resource stores the largest fence that it has seen, and
//! refuses smaller ones.
//!
//! This module has the check for three resources: the memory of this process ([`Gate`]), a key in Redis ([`REDIS_SCRIPT`]),
//! and a row in an SQL database ([`SQL`]).
//!
//! ```
//! # use lock_runtime::{Fence, gate::Gate};
//! let gate = Gate::new();
//! gate.admit("account:7", Fence::from(5))?;
//! gate.admit("account:7", Fence::from(5))?; // the same holder again
//! assert!(gate.admit("account:7", Fence::from(4)).is_err()); // an earlier holder
//! gate.admit("account:8", Fence::from(4))?; // another resource
//! assert_eq!(gate.refused(), 1);
//! # Ok::<(), lock_runtime::gate::StaleFence>(())
//! ```

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::fence::Fence;
use crate::mutex::Mutex;

/// Refuses stale fences for resources in this process. Share it by reference or in an `Arc`.
///
/// It stores the largest fence of each resource, with the name of the resource, until [`forget`](Self::forget) removes it.
#[derive(Debug, Default)]
pub struct Gate {
    /// The largest fence of each resource. A std mutex: it is never held across an `await`.
    seen: Mutex<HashMap<String, Fence>>,
    refused: AtomicU64,
}

/// A fence was refused, because the resource has seen a larger one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "fence {fence} is stale: the resource has seen {seen}, so a later holder has written already; do not write, and acquire the lock again"
)]
#[non_exhaustive]
pub struct StaleFence {
    /// The fence that was refused.
    pub fence: Fence,
    /// The largest fence that the resource has seen.
    pub seen: Fence,
}

impl Gate {
    /// Creates a gate that has seen no fence.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Accepts `fence` for `resource`, or refuses it.
    ///
    /// Call this and write under the same mutex. Otherwise another holder may write between the two.
    ///
    /// # Errors
    ///
    /// [`StaleFence`] if the resource has seen a larger fence. Do not write then: a later holder has
    /// already used the resource.
    pub fn admit(&self, resource: &str, fence: Fence) -> Result<(), StaleFence> {
        let mut all = self.seen.lock();
        match all.get_mut(resource) {
            Some(seen) if *seen > fence => {
                let seen = *seen;
                drop(all);
                self.refused.fetch_add(1, Ordering::Relaxed);
                Err(StaleFence { fence, seen })
            }
            Some(seen) => {
                *seen = fence;
                Ok(())
            }
            None => {
                all.insert(resource.to_owned(), fence);
                Ok(())
            }
        }
    }

    /// Removes a resource that does not exist any more. If it comes back later, the gate accepts stale fences for it.
    pub fn forget(&self, resource: &str) {
        self.seen.lock().remove(resource);
    }

    /// How many fences were refused. Each one is a write that would have overwritten newer data.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

/// A script for `EVAL` that writes a value and its fence to Redis in one step, or refuses a stale fence.
///
/// `KEYS[1]` is the resource, a hash with the fields `fence`, `value` and `refused`. `ARGV[1]` is the fence, `ARGV[2]` the
/// new value. The script returns 1 if it wrote the value. It returns 0 if the fence was stale; then it changes only
/// `refused`, the number of refused writes.
pub const REDIS_SCRIPT: &str = include_str!("gate.lua");

/// An SQL `UPDATE` that writes a row and its fence, or changes nothing if the fence is stale.
///
/// The table needs a column `fence BIGINT NOT NULL DEFAULT 0`. If no row was changed, the fence was stale or the row does
/// not exist. The comparison is `<=`, because one holder may write more than once.
pub const SQL: &str = include_str!("gate.sql");
