//! A circuit breaker: during an outage, calls that do not wait for the backend give up at once
//! instead of timing out. Only calls start probes, so an idle manager sends nothing.

use std::sync::Arc;
use std::time::Duration;

use super::grant::Timing;
use crate::backend::{AcquireRequest, Acquired, BackendError, BackendResult, REPLY_TIMEOUT};
use crate::background::clock::BootInstant;
use crate::context::shutdown::ShutdownPhase;
use crate::lease::active_leases::{ActiveLeases, Begin};
use crate::lease::release;
use crate::options::Caller;
use crate::sync::Mutex;

const OPENS_AFTER: Duration = Duration::from_secs(5);
/// Probes start before the breaker opens, to check that the whole backend is down and not just one
/// node.
const PROBES_AFTER: Duration = Duration::from_secs(3);
/// The size of the first batch of probes. Each probe has a random key. If one of three nodes is
/// dead, the chance that all probes fail is 1 in 500,000.
const FIRST_PROBES: usize = 12;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_TTL: Duration = Duration::from_secs(2);
/// The breaker resets after this long without calls, because the outage may have ended.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);

pub(super) struct CircuitBreaker {
    /// Sends the probes.
    leases: Arc<ActiveLeases>,
    outage: Mutex<Option<Outage>>,
}

/// A series of failed acquires without a reply in between.
struct Outage {
    since: BootInstant,
    /// When a call last failed or was rejected.
    last_call: BootInstant,
    last_probe: Option<BootInstant>,
    reason: String,
}

impl Outage {
    fn probes_due(&mut self, now: BootInstant) -> usize {
        let count = match self.last_probe {
            None if now.since(self.since) >= PROBES_AFTER => FIRST_PROBES,
            Some(last) if now.since(last) >= PROBE_INTERVAL => 1,
            _ => return 0,
        };
        self.last_probe = Some(now);
        count
    }
}

impl CircuitBreaker {
    pub(super) fn new(leases: Arc<ActiveLeases>) -> Arc<Self> {
        let outage = Mutex::default();
        Arc::new(Self { leases, outage })
    }

    /// Returns an error if the breaker is open.
    pub(super) fn admit(self: &Arc<Self>) -> BackendResult<()> {
        let mut state = self.outage.lock();
        let now = self.leases.background.clock.now();
        let Some(outage) = state.as_mut() else {
            return Ok(());
        };
        if now.since(outage.last_call) >= IDLE_TIMEOUT {
            return Ok(());
        }
        let lasted = now.since(outage.since);
        let probes = outage.probes_due(now);
        outage.last_call = now;
        let reason = format!(
            "not attempted, because requests have been failing for {} s; last error: {}",
            lasted.as_secs(),
            outage.reason
        );
        drop(state);
        self.probe(probes);
        if lasted < OPENS_AFTER {
            return Ok(());
        }
        Err(BackendError::transient(crate::backend::Away::Unreachable, reason))
    }

    /// Records how a call's request ended. Any reply closes the breaker.
    pub(super) fn record_reply(self: &Arc<Self>, reply: &BackendResult<Acquired>, timing: Timing) {
        let mut state = self.outage.lock();
        let failure = match reply {
            Ok(_) => {
                *state = None;
                return;
            }
            Err(failure) if failure.is_away() => failure,
            Err(_) => return,
        };
        let ongoing = state
            .take()
            .filter(|outage| timing.sent.since(outage.last_call) < IDLE_TIMEOUT);
        let since = ongoing.as_ref().map_or(timing.sent, |outage| outage.since);
        let last_probe = ongoing.and_then(|outage| outage.last_probe);
        let outage = state.insert(Outage {
            since: since.min(timing.sent),
            last_call: timing.replied,
            last_probe,
            reason: failure.reason.clone(),
        });
        let probes = if last_probe.is_none() {
            outage.probes_due(timing.replied)
        } else {
            0
        };
        drop(state);
        self.probe(probes);
    }

    /// Acquires and releases `count` locks. A read is not enough, because a server may serve reads
    /// but refuse writes.
    fn probe(self: &Arc<Self>, count: usize) {
        for _ in 0..count {
            if self.leases.context.is_closed_to(Caller::Outside) {
                return;
            }
            let breaker = Arc::clone(self);
            drop(self.leases.start(Begin::InOrder, async move {
                let context = &breaker.leases.context;
                let request = AcquireRequest::new(PROBE_TTL);
                let claim = context.probe_claim();
                // If a shutdown drops the acquire, the backend releases whatever it locked.
                let reply = tokio::select! {
                    biased;
                    () = context.shutdown.reached(ShutdownPhase::Grace) => return,
                    reply = context.backend.acquire(&claim, &request, REPLY_TIMEOUT) => reply,
                };
                if reply.is_ok() {
                    release::give_up(&breaker.leases, claim, PROBE_TTL);
                }
                let mut state = breaker.outage.lock();
                match (reply, &mut *state) {
                    (Err(failure), Some(outage)) if failure.is_away() => outage.reason = failure.reason,
                    _ => *state = None,
                }
            }));
        }
    }
}
