//! Renews and releases the leases of one manager.

use std::sync::Arc;

use uuid::Uuid;

use crate::background::runtime::BackgroundRuntime;
use crate::context::ManagerContext;
use crate::error::LostReason;
use crate::fence::Fence;
use crate::lease::release::{self, PendingRelease, ReleaseOutcome};
use crate::lease::renewal;
use crate::lease::state::LeaseInner;
use crate::lease::timer::LeaseTimer;
use crate::telemetry::metrics::HoldEnd;

// This struct lives in an `Arc`, whose reference count changes with every locked call. The
// alignment puts the fields on a different cache line, so those writes do not slow down threads
// that read the fields.
#[repr(align(64))]
pub(crate) struct ActiveLeases {
    pub(crate) context: Arc<ManagerContext>,
    pub(crate) background: Arc<BackgroundRuntime>,
    timer: Arc<LeaseTimer>,
    next_holder: Arc<dyn HandOff>,
}

/// Finds the next holder of a lease among the waiters of this process.
pub(crate) trait HandOff: Send + Sync {
    /// Hands the lease off to the next waiter. Returns false if there was no hand-off, in which
    /// case the lease must be released on the server. Always returns false if `loss` is `Some`,
    /// which means that the lease is or may be lost.
    fn hand_off(&self, lease: &LeaseInner, active_leases: &Arc<ActiveLeases>, loss: Option<LostReason>) -> bool;
}

impl Drop for ActiveLeases {
    /// Stops the renewal task. If it was spawned on the application's runtime instead of the
    /// background thread, it would otherwise run forever.
    fn drop(&mut self) {
        self.timer.inner.stop();
    }
}

impl ActiveLeases {
    pub(crate) fn new(
        context: Arc<ManagerContext>,
        background: Arc<BackgroundRuntime>,
        next_holder: Arc<dyn HandOff>,
    ) -> Self {
        Self {
            context,
            background,
            timer: Arc::default(),
            next_holder,
        }
    }

    /// Starts to renew the lease, and to watch its deadline.
    pub(crate) fn watch(&self, lease: &Arc<LeaseInner>) {
        if self.timer.insert(lease) {
            let driver = renewal::run(Arc::clone(&self.timer), &self.background, &self.context);
            self.background.spawn(driver);
        }
        // Renew now if the backend may have lost its data since the grant. This check must come
        // after `timer.insert`. Otherwise a data loss between the check and the insert would be
        // missed, because `renew_all` renews only the leases that are already in the timer.
        if self.timer.may_be_lost(lease) {
            lease.renew_now(self.background.clock.now());
            self.timer.update([lease]);
        }
    }

    /// Renews the leases on the lock `name` immediately, to detect whether the lock was deleted.
    pub(crate) fn check(&self, name: &str) {
        let now = self.background.clock.now();
        for lease in self.all().iter().filter(|lease| lease.claim.keys.contain(name)) {
            lease.renew_now(now);
            self.timer.update([lease]);
        }
    }

    pub(crate) fn fence_of(&self, token: Uuid) -> Option<Fence> {
        let fence = |lease: &Arc<LeaseInner>| (lease.claim.value.token == token).then(|| lease.fence);
        self.timer.inner.find_map(fence)
    }

    pub(crate) fn all(&self) -> Vec<Arc<LeaseInner>> {
        self.timer.inner.values()
    }

    pub(crate) fn stop(&self) {
        self.timer.inner.stop();
        self.background.stop();
    }

    /// Releases the lease or hands it off to the next waiter. Returns `None` if it was already
    /// released.
    pub(crate) fn release(self: &Arc<Self>, lease: &Arc<LeaseInner>, end: HoldEnd) -> Option<PendingRelease> {
        if !lease.start_release() {
            return None;
        }
        self.timer.remove(lease);
        // `start_release` has checked the deadline.
        let lost = lease.recorded_loss();
        // If the backend may have lost its data since it last confirmed this lease, tell `hand_off`
        // that the lease is `Missing`. The next waiter then does not receive a lock that may no
        // longer exist.
        let loss = lost.or_else(|| self.timer.may_be_lost(lease).then_some(LostReason::Missing));
        let pending = if let Some(storing) = release::start_with_result(lease, &self.background, lost) {
            storing
        } else if self.next_holder.hand_off(lease, self, loss) {
            PendingRelease::Done(ReleaseOutcome::Released)
        } else {
            release::start(lease, &self.background, lost)
        };
        lease.release_started();
        let held = || lease.held_until_release();
        lease.metrics.released(held, end, lost);
        // Log last, so that a panic in the tracing subscriber cannot prevent the release.
        lease.telemetry.released(lease.key(), held, lost);
        Some(pending)
    }
}
