//! Acquires a lease. Every call runs the loop in [`Acquirer::acquire`], whatever its mode and
//! backend. `ARCHITECTURE.md` explains why no waiter starves, and why fencing tokens stay in order.

mod acquirer;
mod call;
mod circuit_breaker;
mod contended_keys;
mod deadlock;
mod grant;
mod hand_off;
#[cfg(feature = "once")]
mod large_results;
mod long_wait;
mod multi_key;
mod own_releases;
mod polls;
mod position;
mod queue;
mod request;
mod time_limits;
mod vacancies;
mod wait_queues;
mod waiter;
mod waiter_claim;

use std::sync::Arc;

pub(crate) use self::acquirer::Acquirer;
use self::call::{AcquireCall, Reply};
use crate::error::LockError;
use crate::key::Keys;
use crate::lease::handle::LeaseHandle;
use crate::options::ResolvedOptions;

/// What a successful call gets.
pub(crate) enum Acquisition {
    Lease(LeaseHandle),
    /// The cached result of a call with `once`, which takes no lock.
    #[cfg_attr(not(feature = "once"), expect(dead_code, reason = "no call asks for a result"))]
    Cached(Arc<str>),
}

impl Acquirer {
    /// Acquires all locks of `keys`, or none. The keys must already include the namespace.
    ///
    /// Cancel safe: dropping the future releases the call's claim in the background.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        keys: &Keys,
        options: &ResolvedOptions,
    ) -> Result<Acquisition, LockError> {
        let mut call = AcquireCall::begin(self, keys, options)?;
        if options.wait.backend.is_none() {
            self.breaker.admit(keys.first())?;
        }
        loop {
            let reply = match call.wait_until_due().await? {
                Some(grant) => Reply::Granted(grant),
                None => call.request().await?,
            };
            match reply {
                Reply::Granted(grant) => {
                    if let Some(lease) = call.start_lease(*grant)? {
                        return Ok(Acquisition::Lease(lease));
                    }
                }
                Reply::Cached(record) => return Ok(Acquisition::Cached(record)),
                Reply::Refused(refusal, timing) => call.wait_or_give_up(&refusal, timing)?,
                Reply::Failed(failure, timing) => call.retry_or_give_up(failure, timing)?,
            }
        }
    }
}

#[cfg(test)]
mod tests;
