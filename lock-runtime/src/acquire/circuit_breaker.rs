//! A circuit breaker: during an outage, calls that do not wait for their lock fail at once instead
//! of timing out.
//!
//! The breaker opens when all acquires have failed for five seconds. While calls keep arriving, a
//! background task probes the backend, and the first reply closes the breaker. When calls stop
//! arriving, the probes stop and the breaker closes too, because it could no longer notice the end
//! of the outage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use uuid::Uuid;

use crate::acquire::NO_WAIT_TIMEOUT;
use crate::backend::{
    AcquireRequest, Acquired, AfterRelease, BackendError, BackendErrorKind, Claim, OwnerToken, REPLY_TIMEOUT,
};
use crate::background::clock::{BootInstant, Clock};
use crate::context::ManagerContext;
use crate::error::LockError;
use crate::key::{Key, RESERVED_PREFIX};
use crate::lease::active_leases::ActiveLeases;
use crate::mutex::Mutex;
use crate::options::{Caller, LockMode};

const OPENS_AFTER: Duration = Duration::from_secs(5);
/// How long after an outage begins the probes start. Shorter than `OPENS_AFTER`, so that a
/// successful probe can keep the breaker closed.
const PROBES_AFTER: Duration = Duration::from_secs(3);
/// The breaker opens only after probes have failed for this long. Failed calls alone do not prove
/// an outage: only one cluster node may be down, or a caller may have blocked its thread.
const MIN_PROBING: Duration = Duration::from_millis(600);
/// How many probes are sent together at first. Each has a random key, so with one dead node of
/// three, they all fail only once in 500,000 times.
const FIRST_PROBES: usize = 12;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_TTL: Duration = Duration::from_secs(2);
/// The probes stop when no call has arrived or ended for this long.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Without probes, an outage counts as over once no request has failed for this long.
const MAX_FAILURE_AGE: Duration = Duration::from_millis(600);
/// `last_reply` is updated at most once in this interval, so that concurrent calls rarely write to
/// the same atomic.
const REPLY_PRECISION: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct CircuitBreaker {
    /// True if `state` has an outage. Calls check this flag first, so that they lock the mutex only
    /// during an outage.
    is_failing: AtomicBool,
    /// When the backend last replied to an acquire, as the nanoseconds of a [`BootInstant`].
    last_reply: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    outage: Option<Outage>,
    is_probing: bool,
}

/// A series of failed acquires without a reply in between.
struct Outage {
    since: BootInstant,
    last_failure: BootInstant,
    probes_since: Option<BootInstant>,
    probes_until: BootInstant,
    reason: String,
}

impl CircuitBreaker {
    /// Records a reply of the backend, which closes the breaker.
    pub(crate) fn record_reply(&self, now: BootInstant) {
        if now.since(BootInstant::from_nanos(self.last_reply.load(Ordering::Relaxed))) > REPLY_PRECISION {
            self.last_reply.store(now.as_nanos(), Ordering::Relaxed);
        }
        if self.is_failing.load(Ordering::Relaxed) {
            self.close(&mut self.state.lock());
        }
    }

    fn close(&self, state: &mut State) {
        state.outage = None;
        self.is_failing.store(false, Ordering::Relaxed);
    }

    /// Records that a request failed. `sent` is when the request began.
    pub(crate) fn record_failure(self: &Arc<Self>, leases: &ActiveLeases, sent: BootInstant, failure: &BackendError) {
        if !is_outage(failure) {
            return;
        }
        let (mut state, now) = (self.state.lock(), leases.background.clock.now());
        let continues = |outage: &Outage| sent <= outage.probes_until.max(outage.last_failure.plus(IDLE_TIMEOUT));
        let last_reply = BootInstant::from_nanos(self.last_reply.load(Ordering::Relaxed)).plus(REPLY_PRECISION);
        let began = sent.max(last_reply);
        let (since, probes_since, probes_until) = match state.outage.take().filter(continues) {
            // Keep the earliest start, because an older request can fail after a newer one.
            Some(outage) => (outage.since.min(began), outage.probes_since, outage.probes_until),
            None => (began, None, sent),
        };
        state.outage = Some(Outage {
            since,
            last_failure: now,
            probes_since,
            probes_until,
            reason: failure.reason.clone(),
        });
        self.is_failing.store(true, Ordering::Relaxed);
        // Start probing now, because the breaker cannot open until probes have failed too.
        if probes_since.is_none() && now.since(since) >= PROBES_AFTER {
            self.probe_until(&mut state, leases, now.plus(PROBE_INTERVAL + MIN_PROBING));
        }
    }

    /// Returns an error if the breaker is open. Calls that wait out a backend outage skip this
    /// check.
    pub(crate) fn admit(self: &Arc<Self>, leases: &ActiveLeases, key: &Key) -> Result<(), LockError> {
        if !self.is_failing.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (mut state, now) = (self.state.lock(), leases.background.clock.now());
        let is_current = |outage: &&Outage| now <= outage.probes_until.max(outage.last_failure.plus(MAX_FAILURE_AGE));
        let Some(outage) = state.outage.as_ref().filter(is_current) else {
            self.close(&mut state);
            return Ok(());
        };
        let is_confirmed = outage.probes_since.is_some_and(|since| now.since(since) >= MIN_PROBING);
        if !is_confirmed || now.since(outage.since) < OPENS_AFTER {
            // The breaker is not open yet, so let the call through. Keep probing for as long as the
            // call may wait for the backend, which is `NO_WAIT_TIMEOUT`.
            self.probe_until(&mut state, leases, now.plus(NO_WAIT_TIMEOUT));
            return Ok(());
        }
        let reason = format!(
            "requests to the lock server have been failing for {} s, so this one was not sent; the most recent failure was: {}",
            now.since(outage.since).as_secs(),
            outage.reason
        );
        self.probe_until(&mut state, leases, now.plus(IDLE_TIMEOUT));
        Err(LockError::backend(Some(key.clone()), reason, None))
    }

    /// Keeps the probes running for [`IDLE_TIMEOUT`] after a call has failed, because the
    /// application may soon try again.
    pub(crate) fn record_failed_call(self: &Arc<Self>, leases: &ActiveLeases) {
        let until = leases.background.clock.now().plus(IDLE_TIMEOUT);
        self.probe_until(&mut self.state.lock(), leases, until);
    }

    fn probe_until(self: &Arc<Self>, state: &mut State, leases: &ActiveLeases, until: BootInstant) {
        let Some(outage) = &mut state.outage else {
            return;
        };
        outage.probes_until = outage.probes_until.max(until);
        leases.background.hedge_until(until);
        if !std::mem::replace(&mut state.is_probing, true) {
            // Pass the task only the context and the clock. `leases` also owns the background
            // runtime, so a task that held `leases` would keep its own runtime alive after the
            // manager is dropped.
            let probes = Arc::clone(self).send_probes(Arc::clone(&leases.context), leases.background.clock);
            leases.background.spawn(probes);
        }
    }

    async fn send_probes(self: Arc<Self>, context: Arc<ManagerContext>, clock: Clock) {
        loop {
            clock.sleep_until(clock.now().plus(PROBE_INTERVAL)).await;
            let Some(count) = self.probes_due(clock.now()) else {
                return;
            };
            if context.is_closed_to(Caller::Outside) {
                continue;
            }
            for _ in 0..count {
                // Spawn each probe, so that one that hangs on a dead connection does not delay the
                // next.
                let probe = Arc::clone(&self).probe(Arc::clone(&context), clock);
                // A shutdown waits for `releases`, so it does not leave a probe's lock behind.
                tokio::spawn(crate::background::runtime::boxed(context.releases.track_future(probe)));
            }
        }
    }

    /// Returns how many probes to send now, or `None` if probing must stop.
    fn probes_due(&self, now: BootInstant) -> Option<usize> {
        let mut state = self.state.lock();
        let probed = state.outage.as_mut().filter(|outage| now <= outage.probes_until);
        let count = probed.map(|outage| match outage.probes_since {
            Some(_) => 1,
            None if now.since(outage.since) < PROBES_AFTER => 0,
            None => {
                outage.probes_since = Some(now);
                FIRST_PROBES
            }
        });
        state.is_probing = count.is_some();
        count
    }

    /// Acquires and releases a dummy lock. A read is not enough, because a server may serve reads
    /// but refuse writes.
    async fn probe(self: Arc<Self>, context: Arc<ManagerContext>, clock: Clock) {
        let token = Uuid::new_v4();
        let mut key = Key::from(format!("{RESERVED_PREFIX}probe:{token}"));
        key.set_namespace(&context.namespace);
        let claim = Claim {
            keys: key.into(),
            value: OwnerToken {
                token,
                owner: Arc::clone(&context.owner),
                function: "probe",
                long_hold: None,
                since: super::attempt::wall_time(),
                mode: LockMode::Exclusive,
            },
            is_contended: false,
        };
        let request = AcquireRequest::new(PROBE_TTL);
        let reply = context.backend.acquire(&claim, &request, REPLY_TIMEOUT).await;
        match &reply {
            // Keep the outage's reason up to date. While the breaker is open, only probes can do
            // that.
            Err(failure) if is_outage(failure) => {
                if let Some(outage) = &mut self.state.lock().outage {
                    outage.reason.clone_from(&failure.reason);
                }
            }
            Ok(_) | Err(_) => self.record_reply(clock.now()),
        }
        if let Ok(Acquired::Granted { .. }) = reply {
            // A failed release is retried in the background.
            drop(context.backend.release(&claim, AfterRelease::Nothing, PROBE_TTL).await);
        }
    }
}

/// Returns true if `failure` counts toward opening the breaker. Other failures do not count,
/// because they fail fast or affect only one key.
fn is_outage(failure: &BackendError) -> bool {
    matches!(
        failure.kind,
        BackendErrorKind::Transient | BackendErrorKind::Unconfirmed
    )
}
