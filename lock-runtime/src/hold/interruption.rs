//! What a shutdown means for a call that has not begun its body.

use std::future::pending;

use super::{nesting, refusals};
use crate::context::shutdown::ShutdownPhase;
use crate::error::{LockError, LostReason};
use crate::key::Key;
use crate::lease::Lease;
use crate::lease::state::LeaseInner;
use crate::options::Caller;

/// Returns when a call that has `lease` must stop waiting for its other locks.
pub(super) async fn of_wait(lease: Lease) -> LockError {
    let inner = lease.inner();
    let context = &inner.context;
    // The other locks may have another manager, which knows nothing of this one's shutdown.
    let shutdown = async {
        context.shutdown.reached(ShutdownPhase::Grace).await;
        if nesting::caller(context) != Caller::Outside {
            // The loss of the lease ends this wait.
            pending::<()>().await;
        }
        if !inner.options.properties().is_supervised {
            refusals::record(context);
        }
    };
    // Both branches are cancel safe.
    tokio::select! {
        biased;
        () = shutdown => LockError::ShutDown { key: Some(lease.key().clone()) },
        reason = lease.lost() => lost_before_body(inner, inner.lost_key(), reason),
    }
}

/// Returns the error of a call that has lost `lease` before its body has begun. It has written
/// nothing, so a shutdown refuses it like a call without a lease.
pub(crate) fn lost_before_body(lease: &LeaseInner, key: &Key, reason: LostReason) -> LockError {
    // A worker, a leader or a schedule that stops on its own gives the same reason.
    if reason == LostReason::Shutdown && lease.context.shutdown.has_reached(ShutdownPhase::Grace) {
        return refusals::refuse(&lease.context, Some(key.clone()));
    }
    LockError::lost(key, reason)
}
