//! Acquires a lease. A call that [`first_call`] does not settle passes through the states in
//! [`call`], whatever its mode and backend. `ARCHITECTURE.md` explains why no waiter starves, and
//! why fencing tokens stay in order.

mod abandoned_positions;
mod acquirer;
mod call;
mod circuit_breaker;
mod contended_keys;
mod deadlock;
mod first_call;
mod grant;
mod hand_off;
#[cfg(feature = "once")]
mod large_results;
mod long_wait;
mod multi_key;
mod polls;
mod queue;
mod request;
mod server_position;
mod time_limits;
mod unlocked;
mod wait_queues;
mod waiter;
mod waiter_claim;

use std::sync::Arc;

pub(crate) use self::acquirer::Acquirer;
use self::call::AcquireCall;
pub(crate) use self::call::Acquisition;
use self::first_call::FirstCall;
pub(crate) use self::unlocked::Unlocked;
use crate::error::LockError;
use crate::key::Keys;
use crate::options::ResolvedOptions;

impl Acquirer {
    /// Acquires all locks of `keys`, or none. The keys must already include the namespace.
    ///
    /// Cancel safe: dropping the future releases the call's claim in the background.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        keys: &Keys,
        options: &ResolvedOptions,
    ) -> Result<Acquisition, LockError> {
        match &mut FirstCall::begin(self, keys, options) {
            Some(call) => call.run().await,
            None => Box::pin(async { AcquireCall::begin(self, keys, options)?.run().await }).await,
        }
    }
}

#[cfg(test)]
mod tests;
