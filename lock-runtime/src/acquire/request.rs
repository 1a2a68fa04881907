//! Sends one acquire request. The request runs on the background thread, so a caller that is not
//! polled cannot block the connection or cause a timeout.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tracing::instrument::WithSubscriber;

use super::hand_off::HAND_OFF_PERIOD;
use super::wait_queues::{CallId, RequestState};
use super::{Acquirer, multi_key};
use crate::backend::{AcquireRequest, Acquired, BackendResult, Claim, Fences};
use crate::background::clock::BootInstant;
use crate::lease::release;
use crate::lease::state::{HandOffBudget, NewLease, deadline, next_renewal};
use crate::options::LeaseOptions;

/// The latest first renewal of a lock that was granted with a shortened ttl. The delay saves the
/// renewal if the body is quick.
const FIRST_RENEWAL_DELAY: Duration = Duration::from_millis(50);

pub(super) struct Request {
    pub(super) call: CallId,
    pub(super) claim: Claim,
    pub(super) acquire: AcquireRequest,
    /// The keys that have refused the call, as indices into the claim's keys.
    pub(super) contended: Vec<usize>,
    pub(super) timeout: Duration,
    pub(super) cancelled: CancellationToken,
}

/// When a request was sent, and when its reply arrived. The caller may be polled much later.
#[derive(Clone, Copy)]
pub(super) struct Timing {
    pub(super) sent: BootInstant,
    pub(super) replied: BootInstant,
}

/// A lock that the server has granted to a call. It becomes a lease when the call is next polled.
pub(super) struct Grant {
    pub(super) lease: NewLease,
    /// How many more calls of the same mode can hold the lock.
    pub(super) room: usize,
    /// When the request was sent, or the time of the hand-off.
    pub(super) sent: BootInstant,
}

impl Grant {
    /// Creates a grant for the `ttl` that the server has set. The ttl counts from the request, not
    /// from the reply (Redis documentation; node-redlock#296).
    pub(super) fn new(claim: Claim, fences: Fences, ttl: Duration, timing: Timing, options: &LeaseOptions) -> Self {
        let (deadline, mut next_renewal) = (deadline(timing.sent, ttl), next_renewal(timing.sent, options));
        if ttl < options.ttl {
            let delay = FIRST_RENEWAL_DELAY.min(deadline.since(timing.replied) / 4);
            next_renewal = next_renewal.min(timing.replied.plus(delay));
        }
        let budget = HandOffBudget {
            left: fences.count - 1,
            requested_at: timing.sent,
            until: timing.replied.plus(HAND_OFF_PERIOD),
        };
        let lease = NewLease {
            claim,
            fence: fences.first,
            deadline,
            next_renewal,
            granted_at: timing.replied,
            hand_offs: (budget.left > 0).then(|| Box::new(budget)),
        };
        Self {
            lease,
            room: 0,
            sent: timing.sent,
        }
    }
}

impl Acquirer {
    /// Sends the request, and returns the reply with its arrival time. Returns `None` if the call
    /// has ended or the background thread has stopped.
    pub(super) async fn send(self: &Arc<Self>, request: Request) -> Option<(BackendResult<Acquired>, BootInstant)> {
        let acquirer = Arc::clone(self);
        let task = async move {
            acquirer.record_sent(request.call);
            // If a shutdown drops the acquire, the backend releases whatever it locked.
            let reply = tokio::select! {
                biased;
                () = request.cancelled.cancelled() => return None,
                reply = acquirer.ask_backend(&request) => reply,
            };
            acquirer.record_stored(request, &reply);
            Some((reply, acquirer.clock().now()))
        };
        self.active_leases.start(task.with_current_subscriber()).join().await?
    }

    async fn ask_backend(&self, request: &Request) -> BackendResult<Acquired> {
        #[cfg(feature = "once")]
        if request.acquire.max_result_len.is_some() {
            return Box::pin(self.acquire_or_share_result(request)).await;
        }
        if request.claim.keys.are_several() {
            return Box::pin(multi_key::acquire(self, request)).await;
        }
        let backend = &self.context().backend;
        backend.acquire(&request.claim, &request.acquire, request.timeout).await
    }

    fn record_sent(&self, call: CallId) {
        self.queues.with(|queues| {
            if let Some(waiter) = queues.waiters.get_mut(&call) {
                waiter.request = RequestState::Sent;
            }
        });
    }

    /// Records whether the server now stores the claim. Releases the claim if the call has ended.
    fn record_stored(&self, request: Request, reply: &BackendResult<Acquired>) {
        let is_stored = match reply {
            Ok(Acquired::Granted { .. }) => true,
            Ok(Acquired::Refused(_)) => request.acquire.queue.is_some() && self.context().capabilities.has_wait_queues,
            Ok(Acquired::Cached(_)) | Err(_) => false,
        };
        let has_call = self.queues.with(|queues| {
            let waiter = queues.waiters.get_mut(&request.call);
            waiter.map(|waiter| waiter.is_stored |= is_stored).is_some()
        });
        if is_stored && !has_call {
            release::give_up(&self.active_leases, request.claim, request.acquire.ttl);
        }
    }
}
