//! The service layer of the `orders` example. Only one replica at a time works on an order. This
//! crate does not depend on HTTP. The methods of [`Shop`] use all four conflict policies.

mod database;
mod error;
mod mail;

use std::sync::Arc;
use std::time::Duration;

use lock_runtime::{Fence, Lease, LockError, LockManager, LostReason, current, distributed_lock};

pub use crate::database::{Database, State};
pub use crate::error::ShopError;
pub use crate::mail::{ORDER_WITHOUT_MAILBOX, send};

/// How long it takes to pack an order.
pub const PACKING: Duration = Duration::from_secs(2);

/// How often the shipped orders are counted.
const COUNTING: Duration = Duration::from_secs(60);

/// How long after shipping the customer gets a reminder.
const REMINDER: Duration = Duration::from_secs(7 * 86_400);

/// One replica's handle to the shop.
#[derive(Clone, Debug)]
pub struct Shop {
    locks: LockManager,
    database: Arc<Database>,
}

/// A shipped order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shipment {
    /// The order's number.
    pub order: u64,
    /// The fencing token of the lease under which the order was shipped.
    pub fence: Fence,
}

impl Shop {
    /// Creates a shop without orders.
    #[must_use]
    pub fn new(locks: LockManager) -> Shop {
        Shop {
            locks,
            database: Arc::default(),
        }
    }

    /// Ships an order, at most once. Fails immediately if another caller is working on the same
    /// order, so that a customer who clicks twice does not have to wait.
    ///
    /// # Errors
    /// Returns [`ShopError::Shipped`], [`ShopError::Cancelled`] or a lock error.
    #[distributed_lock(key = "order:<id>", ttl = "10s", manager = self.locks, compensate = self.unpack(id, reason))]
    pub async fn ship(&self, id: u64) -> Result<Shipment, ShopError> {
        let fence = lease()?.fence();
        match self.database.state(id) {
            Some(State::Shipped) => return Err(ShopError::Shipped { id }),
            Some(State::Cancelled) => return Err(ShopError::Cancelled { id }),
            _ => {}
        }
        self.database.write(id, fence, State::Packing)?;
        tokio::time::sleep(PACKING).await;
        self.database.write(id, fence, State::Shipped)?;
        Ok(Shipment { order: id, fence })
    }

    /// Cancels an order that has not been shipped. If another caller is working on the order, waits
    /// for that caller, because the result depends on what it does.
    ///
    /// # Errors
    /// Returns [`ShopError::Shipped`] or a lock error.
    #[distributed_lock(key = "order:<id>", ttl = "10s", on_conflict = "retry", wait = "5s", manager = self.locks)]
    pub async fn cancel(&self, id: u64) -> Result<(), ShopError> {
        if self.database.state(id) == Some(State::Shipped) {
            return Err(ShopError::Shipped { id });
        }
        self.database.write(id, lease()?.fence(), State::Cancelled)
    }

    /// Counts the shipped orders. Returns `None` if another replica is already counting.
    ///
    /// # Errors
    /// Returns any lock error except a conflict.
    #[distributed_lock(key = "stock-taking", ttl = "10s", on_conflict = "skip", manager = self.locks)]
    pub async fn take_stock(&self) -> Result<Option<usize>, ShopError> {
        Ok(Some(self.database.count(State::Shipped)))
    }

    /// Tells the customer what happened to an order. The provider accepts one email at a time
    /// across all replicas. If the lock is held, the call enqueues a job, and a worker sends the
    /// queued emails in order.
    ///
    /// The job runs on the `Shop` of the worker, which finds that value by the type of `self`.
    ///
    /// # Errors
    /// Returns [`ShopError::NoMailbox`], or an error of the lock or the job queue.
    #[distributed_lock(
        key = "mail",
        ttl = "10s",
        on_conflict = "queue",
        retry_if = ShopError::is_transient,
        manager = self.locks
    )]
    pub async fn tell_customer(self: &Shop, order: u64, news: &str) -> Result<(), ShopError> {
        send(order, news).await
    }

    /// Reminds the customer in a week. Until then, the job holds up no other email.
    ///
    /// # Errors
    /// Returns an error if the job queue fails.
    pub async fn remind_later(&self, order: u64) -> Result<(), ShopError> {
        let reminder = self.tell_customer(order, "you can return it for one more week");
        self.locks.queue().enqueue(reminder).delay(REMINDER).await?;
        Ok(())
    }

    /// Reports the number of shipped orders every minute. One replica does this until it stops, and
    /// then another one takes over.
    ///
    /// # Errors
    /// Returns [`LockError::ShutDown`] when the manager shuts down.
    pub async fn keep_counting(self) -> Result<(), LockError> {
        let election = self.locks.election("counting").name("counting");
        let count = async |_| loop {
            println!("orders shipped: {}", self.database.count(State::Shipped));
            tokio::time::sleep(COUNTING).await;
        };
        election.ttl(Duration::from_secs(10)).lead(count).await
    }

    /// Returns the state of an order. Reading needs no lock.
    #[must_use]
    pub fn state(&self, id: u64) -> Option<State> {
        self.database.state(id)
    }

    /// Runs after the lease was lost and packing was aborted. Another replica may hold the order's
    /// lock by now, so this function has no valid fencing token and does not write to the database.
    async fn unpack(&self, id: u64, reason: LostReason) -> Result<Shipment, ShopError> {
        Err(ShopError::Stopped { id, reason })
    }
}

impl AsRef<LockManager> for Shop {
    fn as_ref(&self) -> &LockManager {
        &self.locks
    }
}

/// Returns the caller's lease. The database requires its fencing token with every write.
fn lease() -> Result<Lease, ShopError> {
    current().ok_or(ShopError::OutsideLock)
}
