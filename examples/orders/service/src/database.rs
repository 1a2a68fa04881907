//! An in-memory orders table that rejects writes with a stale fencing token. In SQL, this is
//! `UPDATE orders SET state = ?, fence = ? WHERE id = ? AND fence <= ?`.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use lock_runtime::Fence;

use crate::error::ShopError;

/// The state of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The order is being packed.
    Packing,
    /// The order has been shipped.
    Shipped,
    /// The order was cancelled and will not be packed.
    Cancelled,
}

/// An in-memory table, so that the example needs no database. In a real deployment, all processes
/// share the database as well as the locks.
#[derive(Debug, Default)]
pub struct Database {
    /// Each order's state and the fencing token of its last write.
    orders: Mutex<HashMap<u64, (State, Fence)>>,
}

impl Database {
    /// Returns the state of an order, or `None` if it was never written.
    #[must_use]
    pub fn state(&self, id: u64) -> Option<State> {
        self.orders().get(&id).map(|(state, _)| *state)
    }

    /// Returns the number of orders in the given state.
    #[must_use]
    pub fn count(&self, state: State) -> usize {
        self.orders().values().filter(|(found, _)| *found == state).count()
    }

    /// Writes an order's state. A holder may write more than once, so an equal fencing token is
    /// accepted.
    ///
    /// # Errors
    /// Returns [`ShopError::Stale`] if a later holder of the order's lock has already written.
    pub fn write(&self, id: u64, fence: Fence, state: State) -> Result<(), ShopError> {
        let mut orders = self.orders();
        if orders.get(&id).is_some_and(|(_, last)| *last > fence) {
            return Err(ShopError::Stale { id });
        }
        orders.insert(id, (state, fence));
        Ok(())
    }

    fn orders(&self) -> MutexGuard<'_, HashMap<u64, (State, Fence)>> {
        // A write cannot stop halfway, so the table is consistent even if the mutex is poisoned.
        self.orders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
