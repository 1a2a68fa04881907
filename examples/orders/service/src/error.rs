//! The service's error type. An annotated function only requires it to implement `From<LockError>`.

use lock_runtime::{LockError, LostReason};

/// The reason why a shop operation failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ShopError {
    /// The lock was held by another caller, could not be requested, or was lost.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The order has already been shipped.
    #[error("order {id} is shipped already")]
    Shipped {
        /// The order's number.
        id: u64,
    },
    /// The customer has cancelled the order.
    #[error("order {id} was cancelled")]
    Cancelled {
        /// The order's number.
        id: u64,
    },
    /// Packing was stopped and undone.
    #[error("packing order {id} was stopped, because its lock was lost ({reason}); nothing was shipped")]
    Stopped {
        /// The order's number.
        id: u64,
        /// Why the lease was lost.
        reason: LostReason,
    },
    /// A later holder of the lock has written to the order.
    #[error("somebody else has worked on order {id} since")]
    Stale {
        /// The order's number.
        id: u64,
    },
    /// The email provider does not know the customer's address.
    #[error("the customer of order {id} has no mailbox")]
    NoMailbox {
        /// The order's number.
        id: u64,
    },
    /// A function that writes was called without a lock.
    #[error("an order is written only by a function with #[distributed_lock]")]
    OutsideLock,
}

impl ShopError {
    /// Returns true if another attempt may succeed. After any other error, a job becomes a dead
    /// letter at once, so that it does not hold up the jobs behind it.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Lock(_) | Self::Stopped { .. } | Self::Stale { .. })
    }
}
