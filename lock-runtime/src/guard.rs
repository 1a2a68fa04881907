//! `LockGuard`: a lock that the caller releases.

use std::fmt;

use crate::error::LockError;
use crate::fence::Fence;
use crate::lease::Lease;
use crate::lease::handle::LeaseHandle;
use crate::lease::release::{PendingRelease, ReleaseOutcome};

/// Holds a lock until it is released or dropped. The lease is renewed in the background meanwhile.
///
/// A drop releases the lock in the background. This works everywhere: in a task, in a thread without a runtime, while a
/// runtime shuts down. When a thread ends, it waits up to 1 s for these releases. On Windows no thread waits, and with musl
/// and on Android the main thread does not: if the program ends there right after the drop, the lock may stay taken until
/// its ttl is over. [`release`](Self::release) or [`shutdown`](crate::LockManager::shutdown) before the end prevents this.
///
/// [`release`](Self::release) also tells if the lock was still held. `std::mem::forget` keeps the lock for ever, unless
/// [`max_hold`](crate::LockRequest::max_hold) is set.
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    handle: LeaseHandle,
}

impl LockGuard {
    pub(crate) fn new(handle: LeaseHandle) -> Self {
        handle.inner().mark_used();
        Self { handle }
    }

    /// The lease: key, fence, remaining time. Bodies get the same from [`current()`](crate::current).
    #[must_use]
    pub fn lease(&self) -> &Lease {
        self.handle.lease()
    }

    /// The fence of this lease.
    #[must_use]
    pub fn fence(&self) -> Fence {
        self.lease().fence()
    }

    /// Releases the lock, and waits for the reply of the backend.
    ///
    /// If the guard shares its lease with a surrounding body ([`reentrant`](crate::LockRequest::reentrant)), the lock is
    /// released when both have ended.
    ///
    /// # Errors
    ///
    /// - [`LockError::Lost`] if the lock was no longer held. Somebody else may have held it already: check what was written
    ///   last.
    /// - [`LockError::Unavailable`] if the backend did not reply within 1 s. The release is tried again in the background
    ///   until the ttl is over.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: if the future is dropped, the release goes on in the background.
    pub async fn release(mut self) -> Result<(), LockError> {
        let pending = self.handle.release();
        let lease = self.handle.inner();
        let lost = |reason| LockError::Lost {
            key: lease.key().clone(),
            reason,
        };
        let Some(pending) = pending else {
            return lease.loss().map_or(Ok(()), |reason| Err(lost(reason)));
        };
        let outcome = match pending {
            PendingRelease::Done(outcome) => outcome,
            pending => pending.wait().await,
        };
        match outcome {
            ReleaseOutcome::Released => Ok(()),
            ReleaseOutcome::Lost(reason) => Err(lost(reason)),
            ReleaseOutcome::Failed(failure) => Err(failure.into_lock_error(lease.key())),
        }
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            // A guard has no body that a drop could interrupt.
            drop(self.handle.release());
        }
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LockGuard").field(self.lease()).finish()
    }
}
