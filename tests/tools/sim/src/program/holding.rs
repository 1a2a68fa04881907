//! Reports each hold to the observer.

use std::time::Duration;

use fastrand::Rng;
use lock_runtime::{Lease, LostReason};
use tokio::task::AbortHandle;

use super::Context;
use crate::observer::{HoldId, Mode};
use crate::plan::millis;

/// Reports a hold to the observer until it is dropped. Drop it before releasing the lock.
pub(super) struct Held<'a> {
    context: &'a Context,
    id: HoldId,
    lease: Lease,
    /// The task that reports a lost lease to the observer.
    watcher: AbortHandle,
}

impl<'a> Held<'a> {
    pub(super) fn new(context: &'a Context, lease: &Lease, mode: Mode, requested: Duration) -> Self {
        let id = context
            .observer()
            .granted(context.machine, lease, mode, requested, context.clock.now());
        let (watched, told) = (lease.clone(), context.clone());
        let watcher = tokio::spawn(async move {
            let reason = watched.lost().await;
            let now = told.clock.now();
            let is_planned = matches!(reason, LostReason::MaxHold | LostReason::Shutdown);
            if !is_planned && told.plan.spared.contains(&told.machine) {
                told.violation(&format!("a lease on a healthy part was lost: {reason}"));
            }
            told.observer().lost(id, reason, now);
        });
        Self {
            context,
            id,
            lease: lease.clone(),
            watcher: watcher.abort_handle(),
        }
    }

    pub(super) fn id(&self) -> HoldId {
        self.id
    }

    /// Writes to the resource at random times. Half of the bodies do not check their lease first,
    /// and rely on the fencing token to reject stale writes.
    pub(super) async fn work(&self, rng: &mut Rng) {
        let longest = u64::try_from(self.context.plan.longest().as_millis()).unwrap_or(1_000);
        let length = match rng.u32(..5) {
            0 => Duration::ZERO,
            1 => millis(rng.u64(..longest * 3)),
            _ => millis(rng.u64(..longest)),
        };
        let checks_lease = rng.bool();
        let end = self.context.clock.now() + length;
        loop {
            let now = self.context.clock.now();
            if now >= end {
                return;
            }
            tokio::time::sleep(millis(rng.u64(1..60)).min(end - now)).await;
            if checks_lease && !self.lease.is_held() {
                return;
            }
            let now = self.context.clock.now();
            self.context.observer().write(self.id, checks_lease, now);
        }
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.watcher.abort();
        let clock = self.context.clock;
        self.context.observer().ended(self.id, || clock.now());
    }
}
