//! Acquires a lease. Every call runs the loop in [`Acquirer::acquire`], whatever its mode and
//! backend. `ARCHITECTURE.md` explains why no waiter starves, and why fencing tokens stay in order.

mod call;
mod circuit_breaker;
mod hand_off;
#[cfg(feature = "once")]
mod large_results;
mod multi_key;
mod request;
mod wait_queues;

use std::sync::Arc;

use self::call::{Call, Reply};
use self::circuit_breaker::CircuitBreaker;
use self::wait_queues::{WaitQueues, Waiter};
use crate::background::clock::Clock;
use crate::background::runtime::BackgroundRuntime;
use crate::context::ManagerContext;
use crate::error::LockError;
use crate::key::Keys;
use crate::lease::active_leases::ActiveLeases;
use crate::lease::handle::LeaseHandle;
use crate::lease::release;
use crate::options::ResolvedOptions;

/// What a successful call gets.
pub(crate) enum Acquisition {
    Lease(LeaseHandle),
    /// The cached result of a call with `once`, which takes no lock.
    #[cfg_attr(not(feature = "once"), expect(dead_code, reason = "no call asks for a result"))]
    Cached(Arc<str>),
}

/// Acquires locks. A manager has one `Acquirer` for the real clock, and one for each test runtime
/// with a paused clock.
pub(crate) struct Acquirer {
    pub(crate) active_leases: Arc<ActiveLeases>,
    queues: Arc<WaitQueues>,
    breaker: CircuitBreaker,
    #[cfg(feature = "once")]
    large_results: large_results::LargeResults,
}

impl Acquirer {
    pub(crate) fn new(context: Arc<ManagerContext>, background: Arc<BackgroundRuntime>) -> Arc<Self> {
        let queues = Arc::new(WaitQueues::new(&context.capabilities));
        context.capabilities.releases.start(&background);
        Arc::new(Self {
            active_leases: Arc::new(ActiveLeases::new(context, background, Arc::clone(&queues) as _)),
            queues,
            breaker: CircuitBreaker::default(),
            #[cfg(feature = "once")]
            large_results: large_results::LargeResults::default(),
        })
    }

    /// Acquires all locks of `keys`, or none. The keys must already include the namespace.
    ///
    /// Cancel safe: dropping the future releases the call's claim in the background.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        keys: &Keys,
        options: &ResolvedOptions,
    ) -> Result<Acquisition, LockError> {
        let mut call = Call::begin(self, keys, options)?;
        if options.wait.backend.is_none() {
            self.admit(keys.first())?;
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
                Reply::Refused(refusal, timing) => call.wait_or_give_up(refusal, timing).await?,
                Reply::Failed(failure, timing) => call.retry_or_give_up(failure, timing)?,
            }
        }
    }

    /// Ends the calls that a shutdown rejects. Releases their claims too, because their futures may
    /// never be polled again.
    pub(crate) fn end_closed_calls(&self) {
        let is_closed = |waiter: &Waiter| self.context().is_closed_to(waiter.options.caller);
        for waiter in self.queues.with(|queues| queues.remove_if(is_closed)) {
            self.give_up(&waiter);
        }
    }

    /// Releases the lock or queue position that the server may still store for an ended call.
    fn give_up(&self, waiter: &Waiter) {
        if waiter.is_stored {
            release::give_up(&self.active_leases, waiter.claim.clone(), waiter.options.lease.ttl);
        }
    }

    fn context(&self) -> &Arc<ManagerContext> {
        &self.active_leases.context
    }

    pub(crate) fn clock(&self) -> Clock {
        self.background().clock
    }

    pub(crate) fn background(&self) -> &Arc<BackgroundRuntime> {
        &self.active_leases.background
    }
}

#[cfg(test)]
mod tests;
