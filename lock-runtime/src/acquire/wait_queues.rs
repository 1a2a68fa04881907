//! The callers in this process that wait for locks, with one FIFO wait queue per [`queue_name`].
//!
//! One [task](super::task) per queue sends requests to the backend, and the first waiter gets each
//! grant. When that lease ends, it is handed off to the next waiter without a request. The backend
//! still sees a single claim. The new lease has the grant's next fencing token and the options of
//! its own call. It keeps the deadline that the server confirmed. Because other processes are
//! waiting too, hand-offs stop after [`HAND_OFF_PERIOD`], and go only to waiters that were present
//! at the grant.
//!
//! If the lock has room for more holders after a grant, the task sends a batch: one request for
//! each waiter that fits, all in one write.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::acquire::first_request_limits::FirstRequestLimits;
use crate::acquire::turns::Turns;
use crate::acquire::wait_queue::{WaitQueue, Wake};
use crate::acquire::waiter::Waiter;
use crate::background::clock::BootInstant;
use crate::context::ManagerContext;
use crate::error::{LockError, LostReason};
use crate::fence::Fence;
use crate::holder::LongHold;
use crate::key::{Key, Keys};
use crate::lease::active_leases::{ActiveLeases, HandOff};
use crate::lease::state::{HandOffBudget, LeaseInner, NewLease, next_renewal};
use crate::mutex::Mutex;
use crate::options::{Caller, LockMode};

/// How many fencing tokens a waiting claim requests. Each hand-off uses one.
pub(crate) const FENCES_PER_GRANT: u64 = 64;
/// A lease is handed off only within this time after its grant.
const HAND_OFF_PERIOD: Duration = Duration::from_millis(100);
const MIN_REMAINING_TTL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct WaitQueues {
    /// A `BTreeMap` is cheaper than hashing for few entries, and keeps simulated runs
    /// deterministic.
    by_name: Mutex<BTreeMap<String, WaitQueue>>,
    pub(super) turns: Turns,
    pub(crate) limits: FirstRequestLimits,
}

/// Returns the name of a call's wait queue, which is usually the lock name. Calls share a queue if
/// they want the same locks in the same mode.
pub(crate) fn queue_name(keys: &Keys, mode: LockMode) -> Cow<'_, str> {
    let name = keys.first().name();
    if mode == LockMode::Exclusive && !keys.are_several() {
        return Cow::Borrowed(name);
    }
    let names: Vec<_> = keys.all().iter().map(Key::name).collect();
    Cow::Owned(format!("{}\n{mode:?}", names.join("\n")))
}

impl WaitQueues {
    /// Calls `change` for the queue `name`, under the mutex. Returns `T::default()` if there is no
    /// such queue.
    pub(super) fn with<T: Default>(&self, name: &str, change: impl FnOnce(&mut WaitQueue) -> T) -> T {
        let mut by_name = self.by_name.lock();
        let Some(queue) = by_name.get_mut(name) else {
            return T::default();
        };
        let output = change(queue);
        let unused = queue.is_unused().then(|| by_name.remove(name));
        drop(by_name);
        drop(unused);
        output
    }

    /// Adds a new caller. Returns `None` if the caller must send its own requests first.
    ///
    /// # Errors
    ///
    /// [`LockError::ShutDown`].
    pub(super) fn join(&self, waiter: &Arc<Waiter>, context: &ManagerContext) -> Result<Option<Wake>, LockError> {
        let mut by_name = self.by_name.lock();
        check_open(waiter, context)?;
        let mode = waiter.options.mode;
        if let Some(queue) = by_name
            .get_mut(waiter.queue_name())
            .filter(|queue| !queue.may_try(mode))
        {
            return Ok(Some(queue.push(Arc::clone(waiter))));
        }
        // Only an exclusive single-key call makes later callers queue behind its first request.
        if waiter.is_plain() {
            by_name.insert(
                waiter.queue_name().to_owned(),
                WaitQueue::with_first(Arc::clone(waiter)),
            );
        } else if let LockMode::Permits(_) = mode {
            by_name
                .entry(waiter.queue_name().to_owned())
                .or_default()
                .begin_first_request();
        }
        Ok(None)
    }

    /// See [`WaitQueue::end_first_try`].
    ///
    /// # Errors
    ///
    /// [`LockError::ShutDown`].
    pub(super) fn end_first_try(&self, waiter: &Arc<Waiter>, context: &ManagerContext) -> Result<Wake, LockError> {
        let mut by_name = self.by_name.lock();
        check_open(waiter, context)?;
        Ok(by_name
            .entry(waiter.queue_name().to_owned())
            .or_default()
            .end_first_try(waiter))
    }

    /// Fails the waiters that may no longer acquire locks during a shutdown.
    pub(crate) fn shut_down(&self, context: &ManagerContext) {
        let names: Vec<String> = self.by_name.lock().keys().cloned().collect();
        for name in names {
            let is_closed = |waiter: &Waiter| context.is_closed_to(waiter.options.caller);
            let (refused, task) = self.with(&name, |queue| (queue.remove_if(is_closed), queue.task()));
            for waiter in refused {
                waiter.finish(Err(waiter.shut_down_error()));
            }
            if let Some(task) = task {
                task.notify_one();
            }
        }
    }
}

/// Fails if the manager is shutting down and no longer accepts this caller. Call it under the
/// queues' mutex, so that a concurrent shutdown cannot miss the waiter.
fn check_open(waiter: &Waiter, context: &ManagerContext) -> Result<(), LockError> {
    if context.is_closed_to(waiter.options.caller) {
        return Err(waiter.shut_down_error());
    }
    Ok(())
}

impl HandOff for WaitQueues {
    fn hand_off(&self, lease: &LeaseInner, active_leases: &Arc<ActiveLeases>, loss: Option<LostReason>) -> bool {
        let HandOffBudget { left, until, .. } = lease.hand_offs;
        let now = if left > 0 { lease.clock.now() } else { until };
        let may_hand_off = loss.is_none()
            && now < until
            && lease.options.hold_at_least.is_none()
            && !lease.context.is_closed_to(Caller::Outside);
        // Hand off only to callers that started before the grant. The server may have lost the lock
        // and granted it again since then, so a later caller may have seen a larger fencing token.
        let was_there = |waiter: &Waiter| waiter.started().plus(HAND_OFF_PERIOD) <= until;
        // A hand-off keeps the lock's value, which tells operators whether the holder is a leader
        // or has `hold_at_least`.
        let is_alike = |waiter: &Waiter| LongHold::label(&waiter.options.lease) == lease.claim.value.long_hold;
        let can_use = |waiter: &Waiter| was_there(waiter) && is_alike(waiter) && is_enough_for(lease, waiter, now);
        let take = |queue: &mut WaitQueue| queue.take_for_hand_off(can_use);
        let taken = may_hand_off.then(|| self.with(&queue_name(&lease.claim.keys, lease.claim.value.mode), take));
        let Some((waiter, position_released, wake)) = taken.flatten() else {
            if lease.options.hold_at_least.is_none() {
                self.turns.release_begins(&lease.claim.keys, lease.claim.value.mode);
            }
            return false;
        };
        if let Wake::Task(task) = wake {
            task.notify_one();
        }
        let remaining = lease.deadline().since(now);
        let next_renewal = next_renewal(now, &waiter.options.lease)
            .min(lease.next_renewal_after_hand_off(now))
            .min(now.plus(remaining / 4));
        let grant = NewLease {
            claim: lease.claim.clone(),
            fence: Fence::from(lease.fence().get() + 1),
            deadline: lease.deadline(),
            next_renewal,
            granted_at: now,
            hand_offs: HandOffBudget {
                left: left - 1,
                until,
                position_released,
            },
        };
        waiter.grant(grant, active_leases);
        true
    }
}

pub(crate) fn hand_off_budget(granted_at: BootInstant, fences: u64, others: usize) -> HandOffBudget {
    HandOffBudget {
        left: (others as u64).min(fences - 1),
        until: granted_at.plus(HAND_OFF_PERIOD),
        position_released: None,
    }
}

/// Returns true if the waiter can take over the lease for its remaining time. A waiter that never
/// renews cannot, because it needs its full ttl. The waiter and the lease must also have the same
/// ttl. Otherwise a renewal could shorten the lease.
fn is_enough_for(lease: &LeaseInner, waiter: &Waiter, now: BootInstant) -> bool {
    let min_remaining = (waiter.options.lease.ttl / 4).min(MIN_REMAINING_TTL);
    waiter.options.lease.ttl == lease.options.ttl
        && waiter.options.lease.renew_every.is_some()
        && !waiter.is_overdue()
        && lease.deadline().since(now) >= min_remaining
}

#[cfg(test)]
impl WaitQueues {
    pub(super) fn is_empty(&self) -> bool {
        self.by_name.lock().is_empty()
    }
}

#[cfg(test)]
mod tests;
