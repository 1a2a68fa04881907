//! Warns of a compensation that cannot run, or cannot finish.

use std::sync::Arc;

use super::{Hold, Stage, ambient, nesting};
use crate::context::warnings::FunctionWarning;
use crate::lease::Lease;
use crate::lease::state::LeaseInner;
use crate::options::{CallOptions, Caller, OnLost};

/// A function's compensation, for as long as it may be needed.
pub(super) struct Compensation {
    lease: Lease,
    function: &'static str,
    is_supervised: bool,
    surrounding: Vec<Lease>,
}

impl Compensation {
    /// Call this before the body's first poll.
    pub(super) fn new(lease: &Lease, options: &CallOptions) -> Self {
        let function = options.site.function;
        let inner = lease.inner();
        let warning = FunctionWarning::NestedCompensation;
        if ambient::with_holds(|mut holds| holds.any(drops_without_compensation))
            && inner.context.warnings.admit_for(warning, function, inner.clock.now())
        {
            inner.telemetry.nested_compensation(lease.key(), function);
        }
        Self {
            lease: lease.clone(),
            function,
            is_supervised: options.properties().is_supervised,
            surrounding: nesting::surrounding(),
        }
    }

    /// Warns that the call was dropped, unless its caller has merely given up.
    pub(super) fn report_drop(&self) {
        // A shutdown drops a leader's work at once, before it ends the lease.
        let is_stopped = |lease: &LeaseInner| {
            lease.snapshot().apparent().loss().is_some()
                || (lease.options.properties().is_open_ended && lease.context.is_closed_to(Caller::Outside))
        };
        let mut leases = self.lease.inners().chain(self.surrounding.iter().map(Lease::inner));
        let is_dropped_job = self.is_supervised && !std::thread::panicking();
        if is_dropped_job || leases.any(is_stopped) {
            self.lease
                .inner()
                .telemetry
                .compensation_dropped(self.lease.key(), self.function);
        }
    }
}

/// Returns true if a loss in `hold` would drop the running code, and nothing would compensate.
fn drops_without_compensation(hold: &Hold) -> bool {
    let Stage::Body { on_lost, shield } = &hold.stage else {
        return false;
    };
    let has_shield_between = shield.as_ref().map(Arc::as_ptr) != ambient::shield().as_ref().map(Arc::as_ptr);
    *on_lost == OnLost::Abort && !has_shield_between && hold.own_leases().next().is_some()
}
