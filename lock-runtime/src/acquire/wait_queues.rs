//! The callers in this process that wait for locks, with one FIFO wait queue per [`queue_name`].
//!
//! One [task](super::task) per queue requests the lock from the backend, and gives it to the first
//! waiter. When that waiter's lease ends, the lock passes to the next waiter without a request to
//! the backend. This is a *hand-off*.
//!
//! The backend does not notice a hand-off, so the new lease keeps the claim and the deadline of the
//! old one. It gets the next fencing token, and uses the options of its own call.
//!
//! Hand-offs stop after [`HAND_OFF_PERIOD`], so that other processes get their turn. They go only
//! to callers that were already waiting when the backend granted the lock.
//!
//! If a shared lock or semaphore has room, the task acquires it for the next waiters in one batch.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::acquire::attempt::Granted;
use crate::acquire::first_request_limits::FirstRequestLimits;
use crate::acquire::turns::Turns;
use crate::acquire::wait_queue::{WaitQueue, Wake};
use crate::acquire::waiter::Waiter;
use crate::context::ManagerContext;
use crate::error::{LockError, LostReason};
use crate::fence::Fence;
use crate::holder::LongHold;
use crate::key::{Keys, RESERVED_PREFIX};
use crate::lease::active_leases::{ActiveLeases, HandOff};
use crate::lease::state::{HandOffBudget, LeaseInner, NewLease, next_renewal};
use crate::mutex::Mutex;
use crate::options::{Caller, LockMode};

/// How many fencing tokens the acquire task reserves with one grant. The first lease uses one, and
/// so does each hand-off to another waiter of this process.
pub(crate) const FENCES_PER_GRANT: u64 = 64;
/// How long after the backend's grant a lock may still be handed off between waiters of this
/// process. The limit gives other processes their turn.
const HAND_OFF_PERIOD: Duration = Duration::from_millis(100);
const MIN_REMAINING_TTL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct WaitQueues {
    /// This is a `BTreeMap` because it is faster than a `HashMap` for few entries, and its fixed
    /// order keeps simulation tests deterministic. The queues are boxed, because every uncontended
    /// call moves one into the map and out again.
    by_name: Mutex<BTreeMap<String, Box<WaitQueue>>>,
    pub(super) turns: Arc<Turns>,
    pub(crate) limits: FirstRequestLimits,
}

/// Returns the name of a call's wait queue, which is usually the lock name. Calls share a queue if
/// they want the same locks in the same mode.
pub(crate) fn queue_name(keys: &Keys, mode: LockMode) -> Cow<'_, str> {
    let name = keys.first().name();
    if mode == LockMode::Exclusive && !keys.are_several() {
        return Cow::Borrowed(name);
    }
    // Different key lists must never share a queue name, or a call could receive a lease on the
    // wrong keys. The reserved prefix avoids a clash with a single key, and the lengths mark where
    // each key ends.
    let mut name = format!("{}{RESERVED_PREFIX}{mode:?}", keys.first().namespace());
    for key in keys.all() {
        name.extend([" ", &key.as_str().len().to_string(), " ", key.as_str()]);
    }
    Cow::Owned(name)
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

    /// Registers a new caller. Returns `None` if the caller must first try to get the lock itself.
    /// Otherwise the caller is now queued, and the result says which task to wake.
    ///
    /// # Errors
    ///
    /// [`LockError::ShutDown`] if the manager is shutting down.
    pub(super) fn join(&self, waiter: &Arc<Waiter>, context: &ManagerContext) -> Result<Option<Wake>, LockError> {
        let mut by_name = self.by_name.lock();
        check_open(waiter, context)?;
        let (name, mode) = (waiter.queue_name(), waiter.options.mode);
        if let Some(queue) = by_name.get_mut(name).filter(|queue| !queue.may_try(mode)) {
            return Ok(Some(queue.push(Arc::clone(waiter))));
        }
        // An exclusive single-key call takes the first place in the queue now, so that later
        // callers wait behind it. Other calls join the queue only if their own attempt finds the
        // lock held.
        if waiter.is_plain() {
            by_name.insert(name.to_owned(), Box::new(WaitQueue::with_first(Arc::clone(waiter))));
        } else if let LockMode::Permits(_) = mode {
            by_name.entry(name.to_owned()).or_default().begin_first_request();
        }
        Ok(None)
    }

    /// Queues a waiter whose own attempt found the lock held, so that the acquire task takes over.
    ///
    /// # Errors
    ///
    /// [`LockError::ShutDown`] if the manager is shutting down.
    pub(super) fn end_first_try(&self, waiter: &Arc<Waiter>, context: &ManagerContext) -> Result<Wake, LockError> {
        let mut by_name = self.by_name.lock();
        check_open(waiter, context)?;
        let queue = by_name.entry(waiter.queue_name().to_owned()).or_default();
        Ok(queue.end_first_try(waiter))
    }

    /// Queues a caller again, because it could not use its lease.
    ///
    /// # Errors
    ///
    /// [`LockError::ShutDown`] if the manager is shutting down.
    pub(super) fn rejoin(&self, waiter: &Arc<Waiter>, context: &ManagerContext) -> Result<Wake, LockError> {
        let mut by_name = self.by_name.lock();
        check_open(waiter, context)?;
        let queue = by_name.entry(waiter.queue_name().to_owned()).or_default();
        Ok(queue.push(Arc::clone(waiter)))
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
        let budget = lease.hand_offs.as_deref().filter(|_| loss.is_none());
        let is_handed_off = budget.is_some_and(|budget| self.try_hand_off(lease, budget, active_leases));
        if !is_handed_off {
            // Lets the callers that have arrived since the task's last poll use its next grant.
            if let Some(budget) = budget
                && lease.context.capabilities.grants_by_notification
                && lease.claim.is_plain()
            {
                self.with(lease.claim.name(), |queue| {
                    let confirmed = budget.release_confirmed.get_or_init(CancellationToken::new);
                    queue.last_release = Some((lease.clock.now(), confirmed.clone()));
                });
            }
            if lease.options.hold_at_least.is_none() {
                self.turns
                    .release_begins(&lease.claim.keys, lease.claim.value.mode, lease.clock);
            }
        }
        is_handed_off
    }
}

impl WaitQueues {
    /// Returns false if `budget` is used up, or the next waiter cannot use this lease.
    fn try_hand_off(&self, lease: &LeaseInner, budget: &HandOffBudget, active_leases: &Arc<ActiveLeases>) -> bool {
        if budget.left == 0 || lease.options.hold_at_least.is_some() || lease.context.is_closed_to(Caller::Outside) {
            return false;
        }
        let now = lease.clock.now();
        if now >= budget.until {
            return false;
        }
        let (deadline, renewal) = lease.schedule_after_hand_off(now);
        // The `long_hold` label is part of the lock's value, and shows operators the leader flag
        // and `hold_at_least`. A hand-off does not rewrite the value, so the label must also be
        // right for the new holder.
        let can_use = |waiter: &Waiter| {
            waiter.may_use_grant(budget.issued_after)
                && LongHold::label(&waiter.options.lease) == lease.claim.value.long_hold
                && is_enough_for(waiter, lease.options.ttl, deadline.since(now))
        };
        let name = queue_name(&lease.claim.keys, lease.claim.value.mode);
        let Some((waiter, position_released, wake)) = self.with(&name, |queue| queue.take_for_hand_off(can_use)) else {
            return false;
        };
        if let Wake::Task(task) = wake {
            task.notify_one();
        }
        let next_renewal = next_renewal(now, &waiter.options.lease)
            .min(renewal)
            .min(now.plus(deadline.since(now) / 4));
        let grant = NewLease {
            claim: lease.claim.clone(),
            fence: Fence::from(lease.fence.get() + 1),
            deadline,
            next_renewal,
            granted_at: now,
            hand_offs: Some(Box::new(HandOffBudget {
                left: budget.left - 1,
                position_released,
                release_confirmed: OnceLock::new(),
                ..*budget
            })),
        };
        waiter.grant(grant, active_leases);
        true
    }
}

pub(crate) fn hand_off_budget(granted: &Granted, others: usize) -> HandOffBudget {
    HandOffBudget {
        left: (others as u64).min(granted.fences.count - 1),
        issued_after: granted.issued_after,
        follows_other_process: granted.follows_other_process,
        until: granted.granted_at.plus(HAND_OFF_PERIOD),
        position_released: None,
        release_confirmed: OnceLock::new(),
    }
}

/// Returns true if a lease with this `ttl` and `remaining` time may be handed off to `waiter`. All
/// of these must hold:
///
/// - The waiter uses the same ttl as the lease. Otherwise its renewal could shorten the lease.
/// - The waiter has renewals turned on (`renew_every`), because part of the ttl is already used up.
/// - The waiter has not timed out.
/// - The lease is valid for at least `MIN_REMAINING_TTL`, or a quarter of its ttl.
fn is_enough_for(waiter: &Waiter, ttl: Duration, remaining: Duration) -> bool {
    waiter.options.lease.ttl == ttl
        && waiter.options.lease.renew_every.is_some()
        && !waiter.is_overdue()
        && (remaining >= MIN_REMAINING_TTL || remaining >= ttl / 4)
}

#[cfg(test)]
impl WaitQueues {
    pub(super) fn is_empty(&self) -> bool {
        self.by_name.lock().is_empty()
    }
}

#[cfg(test)]
mod tests;
