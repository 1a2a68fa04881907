//! Acquires a lease. A call that [`first_call`] does not settle passes through the states in
//! [`call`], whatever its mode and backend.
//!
//! # Why no waiter starves
//!
//! A position is ordered by the time at which its call began, or its job was enqueued. A younger
//! claim is granted only if it takes nothing from that position. So a call waits only for the
//! holders and for older positions. An abandoned position is no new one, and the first is refilled
//! only once, so each is used or given up in the end. A hand-off overtakes other processes, but
//! only for calls that began before the grant was requested. The periods of a call for several keys
//! grow until they outlast the holders. So do the times for which a waiter polls often after a
//! missed turn, and its new position has the old arrival time.
//!
//! # Why fencing tokens stay in order
//!
//! A token is used only if it was drawn while its claim held the lock, for a request of the same
//! call. A grant's message names the position that the waiter's last poll has found, so its ttl can
//! count from that poll. A hand-off uses the next token of its grant's block, and only for a call
//! that began before that grant was requested. After a failed request, a call takes a new claim, so
//! a late release cannot end its lease.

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
