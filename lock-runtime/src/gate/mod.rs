//! Checks [fencing tokens](Fence) where data is written, so that a former holder of a lock cannot
//! overwrite newer data.
//!
//! A process can be paused after its last check of the lease, and then write when another process
//! already holds the lock. No lock can prevent this; only the resource can reject the write. To do
//! so, the resource stores the largest fencing token it has seen, and rejects smaller ones.
//!
//! This module provides the check for three kinds of resource: memory in this process ([`Gate`]), a
//! Redis key ([`REDIS_SCRIPT`]), and a row in an SQL database ([`SQL`]).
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

/// Rejects stale fencing tokens for resources in this process. Share it by reference or in an
/// `Arc`.
///
/// It keeps the name and the largest fencing token of each resource until [`forget`](Self::forget)
/// removes them.
#[derive(Debug, Default)]
pub struct Gate {
    seen: Mutex<HashMap<String, Fence>>,
    refused: AtomicU64,
}

/// A fencing token was rejected, because the resource has seen a larger one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "fencing token {fence} is stale: a later holder of the lock has already used the resource with token {seen}; do not write with this token, and acquire the lock again to get a new one"
)]
#[non_exhaustive]
pub struct StaleFence {
    /// The fencing token that was rejected.
    pub fence: Fence,
    /// The largest fencing token that the resource has seen.
    pub seen: Fence,
}

impl Gate {
    /// Creates a gate that has not seen any fencing token.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Accepts `fence` for `resource`, unless it is stale.
    ///
    /// Hold one mutex across both this call and the write. Otherwise a newer holder may write
    /// between the check and your write.
    ///
    /// # Errors
    ///
    /// [`StaleFence`] if the resource has seen a larger fencing token. In that case do not write: a
    /// later holder has already used the resource.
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

    /// Forgets a resource that no longer exists. The next [`admit`](Self::admit) for this name
    /// accepts any fencing token, even one that was stale before.
    pub fn forget(&self, resource: &str) {
        self.seen.lock().remove(resource);
    }

    /// Returns how many fencing tokens were rejected. Each one is a write that would have
    /// overwritten newer data.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

/// A script for `EVAL` that atomically writes a value and its fencing token to Redis, unless the
/// token is stale.
///
/// `KEYS[1]` is the resource, a hash with the fields `fence`, `value` and `refused`. `ARGV[1]` is
/// the fencing token, and `ARGV[2]` the new value. The script returns 1 if it wrote the value. If
/// the token is stale, it only increments `refused`, the number of rejected writes, and returns 0.
pub const REDIS_SCRIPT: &str = include_str!("gate.lua");

/// An SQL `UPDATE` that writes a row and its fencing token, or changes nothing if the token is
/// stale.
///
/// The table needs a column `fence BIGINT NOT NULL DEFAULT 0`. If no row was changed, the token was
/// stale or the row does not exist. A token equal to the stored one is accepted, because one holder
/// may write more than once.
pub const SQL: &str = include_str!("gate.sql");
