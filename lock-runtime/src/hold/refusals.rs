//! Remembers the calls that a shutdown has refused or stopped, because a job or a tick that then
//! fails must not use an attempt.

use super::Hold;
use super::ambient::with_holds;
use crate::context::ManagerContext;
use crate::context::shutdown::ShutdownPhase;
use crate::error::{LockError, LostReason};
use crate::key::Key;
use crate::lease::Lease;
use crate::lease::state::LeaseInner;

/// Records that the shutdown of `context` refuses the running code, and returns the error for it.
pub(crate) fn refuse(context: &ManagerContext, key: Option<Key>) -> LockError {
    record(context);
    LockError::ShutDown { key }
}

/// Records that the shutdown of `context` has refused a call of the running code.
pub(crate) fn record(context: &ManagerContext) {
    context.shutdown.record_refused_call();
    mark_surrounding_leases();
}

/// Tells the surrounding runs, whatever their manager is, that a shutdown has ended a nested call.
pub(super) fn mark_surrounding_leases() {
    with_holds(|holds| holds.flat_map(Hold::leases).for_each(LeaseInner::record_nested_refusal));
}

/// Returns true if a shutdown may be the cause of a run's error or panic. `context` is that of its
/// worker or schedule, and `lost` is why its `lease` was lost.
pub(crate) fn may_have_stopped_run(context: &ManagerContext, lease: Option<&Lease>, lost: Option<LostReason>) -> bool {
    let shutdown = &context.shutdown;
    if lost == Some(LostReason::Shutdown) || shutdown.has_refused_call() {
        return true;
    }
    // A manager that goes on would otherwise repeat the run for ever.
    shutdown.has_reached(ShutdownPhase::Grace) && lease.is_some_and(|lease| lease.inner().has_nested_refusal())
}
