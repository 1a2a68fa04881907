//! [`Unlocked`]: an attribute with `on_unavailable = "run"` whose server is away.

use std::sync::Arc;
use std::time::Duration;

use super::acquirer::Acquirer;
use crate::context::ManagerContext;
use crate::context::warnings::FunctionWarning;
use crate::error::LockError;
use crate::key::Key;
use crate::telemetry;
use crate::telemetry::metrics::LockMetrics;

/// Lets a call go on without one of its locks. Dropping it records the outcome of that acquire,
/// which is `unlocked` only if the body has started: a lower attribute may still end the call.
pub(crate) struct Unlocked {
    pub(super) acquirer: Arc<Acquirer>,
    pub(super) key: Key,
    pub(super) function: &'static str,
    pub(super) metrics: LockMetrics,
    /// The duration of the acquire.
    pub(super) took: Duration,
    /// How much of that the call has waited for the outage.
    pub(super) outage: Duration,
    pub(crate) error: LockError,
    pub(super) has_started: bool,
}

impl Unlocked {
    /// Returns how long the call has waited for an outage of this manager's server.
    pub(crate) fn outage_of(&self, context: &ManagerContext) -> Duration {
        if self.acquirer.context().server == context.server {
            self.outage
        } else {
            Duration::ZERO
        }
    }

    /// Reports that the body starts without the lock.
    pub(crate) fn start(mut self) {
        self.has_started = true;
        let context = self.acquirer.context();
        let now = self.acquirer.clock().now();
        if context
            .warnings
            .admit_for(FunctionWarning::Unlocked, self.function, now)
        {
            telemetry::runs_unlocked(&self.key, context.redact_keys, self.function, &self.error);
        }
    }
}

impl Drop for Unlocked {
    fn drop(&mut self) {
        let outcome = if self.has_started { "unlocked" } else { "unavailable" };
        self.metrics.not_acquired(outcome, self.took);
    }
}
