//! Warns of a nested call's compensation, which cannot run once its surrounding body is stopped.

use crate::context::warnings::FunctionWarning;
use crate::lease::handle::LeaseHandle;
use crate::lease::{Lease, reentrancy};
use crate::options::Caller;

/// The compensation of a nested call, for as long as it may be needed.
pub(super) struct NestedCompensation {
    lease: Lease,
    function: &'static str,
    surrounding: Vec<Lease>,
}

impl NestedCompensation {
    /// Returns `None` if the call is not nested.
    pub(super) fn new(lease: &Lease, function: &'static str) -> Option<Box<Self>> {
        let surrounding = Some(reentrancy::surrounding()).filter(|leases| !leases.is_empty())?;
        let (inner, warning) = (lease.inner(), FunctionWarning::NestedCompensation);
        if !reentrancy::surrounding_if(LeaseHandle::drops_without_compensation).is_empty()
            && inner.context.warnings.admit_for(warning, function, inner.clock.now())
        {
            inner.telemetry.nested_compensation(lease.key(), function);
        }
        Some(Box::new(Self {
            lease: lease.clone(),
            function,
            surrounding,
        }))
    }

    /// Records that the compensation has finished, or is not needed.
    pub(super) fn dismiss(&mut self) {
        self.surrounding.clear();
    }
}

impl Drop for NestedCompensation {
    fn drop(&mut self) {
        // A shutdown drops a leader's work at once, before it ends the lease.
        let is_stopped = |lease: &Lease| {
            let lease = lease.inner();
            lease.looks_lost() || (lease.options.is_leader && lease.context.is_closed_to(Caller::Outside))
        };
        if self.surrounding.iter().any(is_stopped) {
            self.lease
                .inner()
                .telemetry
                .compensation_dropped(self.lease.key(), self.function);
        }
    }
}
