//! Sends one acquire request. The request goes on in the background, so a caller that is not
//! polled cannot block the connection or cause a timeout.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use tracing::instrument::WithSubscriber;

use super::acquirer::Acquirer;
use super::grant::Timing;
use super::multi_key;
use super::queue::CallId;
use crate::backend::{AcquireRequest, Acquired, Away, BackendError, BackendResult, Claim};
use crate::background::clock::BootInstant;
use crate::background::task::Task;
use crate::key::Keys;
use crate::lease::active_leases::{ActiveLeases, Begin};
use crate::lease::release;

pub(super) struct Request {
    pub(super) call: CallId,
    pub(super) claim: Claim,
    pub(super) acquire: AcquireRequest,
    /// The keys that have refused the call, as indices into the claim's keys.
    pub(super) contended: Vec<usize>,
    pub(super) sent: BootInstant,
    pub(super) timeout: Duration,
}

pub(super) enum Failure {
    Error(BackendError),
    /// The request has timed out while this process did not run, so the server may be fine.
    Interrupted,
}

pub(super) type Reply = Result<Acquired, Failure>;
type Output = Option<(Reply, BootInstant)>;

/// A request that its call waits for. If this is dropped first, later calls learn of the request.
struct Running<'a> {
    leases: &'a ActiveLeases,
    keys: &'a Keys,
    output: Option<oneshot::Receiver<Output>>,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if let Some(output) = self.output.take() {
            release::after_cancelled(self.leases, self.keys, output.map(drop));
        }
    }
}

impl Acquirer {
    /// Sends the request, and returns the reply with its arrival time. Returns `None` if the call
    /// has ended, which closes `cancelled`, or if the background thread has stopped.
    pub(super) async fn send(
        self: &Arc<Self>,
        keys: &Keys,
        request: Request,
        cancelled: oneshot::Receiver<()>,
    ) -> Output {
        if !self.context().capabilities.is_in_process {
            self.stalls.watch(self.background(), request.sent, request.timeout);
        }
        let acquirer = Arc::clone(self);
        let begin = if request.claim.is_contended {
            Begin::InOrder
        } else {
            Begin::Here
        };
        let task = async move {
            if begin == Begin::InOrder {
                acquirer.record_sent(request.call);
            }
            // If a shutdown drops the acquire, the backend releases whatever it locked.
            let reply = tokio::select! {
                biased;
                _ = cancelled => return None,
                reply = acquirer.ask_backend(&request) => reply,
            };
            let timing = Timing {
                sent: request.sent,
                replied: acquirer.clock().now(),
            };
            if reply.is_err() || acquirer.context().outages.has_failures() {
                if acquirer.is_interrupted(&reply, timing) {
                    return Some((Err(Failure::Interrupted), timing.replied));
                }
                acquirer.record_outcome(&request, &reply, timing.replied);
            }
            acquirer.record_stored(request, &reply);
            Some((reply.map_err(Failure::Error), timing.replied))
        };
        let output = match self.active_leases.start(begin, task.with_current_subscriber()) {
            Task::Done(reply) => return reply,
            Task::Running(output) => Some(output),
        };
        let leases = &self.active_leases;
        let mut running = Running { leases, keys, output };
        // See `Task::join` for the budget.
        let reply = unconstrained(running.output.as_mut()?).await;
        running.output = None;
        reply.ok()?
    }

    async fn ask_backend(&self, request: &Request) -> BackendResult<Acquired> {
        let leases = &self.active_leases;
        let claim = &request.claim;
        let acquire = &request.acquire;
        let timeout = request.timeout;
        #[cfg(feature = "once")]
        if acquire.max_result_len.is_some() {
            return Box::pin(self.large_results.acquire(leases, claim, acquire, timeout)).await;
        }
        if claim.keys.are_several() {
            return Box::pin(multi_key::acquire(leases, claim, acquire, &request.contended, timeout)).await;
        }
        self.context().backend.acquire(claim, acquire, timeout).await
    }

    fn record_sent(&self, call: CallId) {
        self.queues.with(|queues| {
            if let Some(waiter) = queues.waiters.get_mut(&call) {
                waiter.claim.record_sent();
            }
        });
    }

    /// Returns true if a request has timed out, but this process did not run for a good part of its
    /// time.
    pub(super) fn is_interrupted(&self, reply: &BackendResult<Acquired>, timing: Timing) -> bool {
        let has_timed_out = reply
            .as_ref()
            .is_err_and(|error| matches!(error.away, Away::Silent | Away::Slow));
        has_timed_out && self.stalls.total(timing.sent, timing.replied) > timing.latency() / 3
    }

    /// Reports the outcome here, and not in the call, whose caller may poll it much later.
    #[cold]
    fn record_outcome(self: &Arc<Self>, request: &Request, reply: &BackendResult<Acquired>, now: BootInstant) {
        let keys = request.claim.keys.all();
        self.context().outages.record(keys, reply, request.sent, now);
        if reply.as_ref().is_err_and(BackendError::is_away) {
            self.probe_if_due(request.sent, now);
        }
    }

    /// Records whether the server now stores the claim. Releases the claim if the call has ended.
    fn record_stored(&self, request: Request, reply: &BackendResult<Acquired>) {
        let is_stored = match reply {
            Ok(Acquired::Granted { .. }) => true,
            Ok(Acquired::Refused(_)) => request.acquire.queue.is_some() && self.context().capabilities.has_wait_queues,
            Ok(Acquired::Cached(_)) | Err(_) => false,
        };
        if !is_stored {
            return;
        }
        let has_waiter = self.queues.with(|queues| {
            let Some(waiter) = queues.waiters.get_mut(&request.call) else {
                return false;
            };
            waiter.claim.record_stored();
            true
        });
        if !has_waiter {
            release::give_up(&self.active_leases, request.claim, request.acquire.ttl);
        }
    }
}
