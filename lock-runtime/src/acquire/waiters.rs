//! The callers of this process that wait for locks: one queue for each [`queue_name`], first in, first out.
//!
//! One [task](super::task) for each key asks the backend, and the first waiter gets what is granted. When that lease ends, it
//! is handed to the next waiter without a request to the backend. The backend still sees one claim; the next lease has the next
//! fence of the grant, the confirmed deadline, and the options of its own call. This goes on for as many waiters as there were
//! at the grant, and for [`HAND_OFF_PERIOD`] at most, because other processes wait, too.
//!
//! If the lock has room for more holders after a grant, the task asks for all waiters that fit, in one write.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::acquire::waiter::Waiter;
use crate::acquire::{Acquirer, task};
use crate::background::clock::BootInstant;
use crate::error::{LockError, LostReason};
use crate::fence::Fence;
use crate::holder::StoredLock;
use crate::key::{Key, Keys};
use crate::lease::keeper::{HandOff, LeaseKeeper};
use crate::lease::state::{HandOffBudget, LeaseInner, NewLease, next_renewal};
use crate::options::{Caller, LockMode};
use crate::shared::Shared;

/// The fences that each grant of a waiting claim has: the longest row of leases from one grant.
pub(crate) const FENCES_PER_GRANT: u64 = 64;
/// A lease is handed off only within this time after its grant.
const HAND_OFF_PERIOD: Duration = Duration::from_millis(100);
/// The least time that a lease must still be valid for a hand-off.
const MIN_REMAINING_TTL: Duration = Duration::from_millis(500);
/// The time for which a "busy" reply of the backend counts as current.
const BUSY_REPLY_LIFETIME: Duration = Duration::from_millis(100);

/// The waiters of all keys.
#[derive(Default)]
pub(crate) struct Waiters {
    /// A std mutex, held for a few operations on maps and queues. Nothing is woken or dropped under it.
    by_name: Mutex<ByName>,
}

/// Sorted, because that costs less than a hash while there are few, and so that a simulated run can be repeated.
pub(super) type ByName = BTreeMap<String, KeyWaiters>;

#[derive(Default)]
pub(super) struct KeyWaiters {
    pub(super) waiters: VecDeque<Arc<Waiter>>,
    /// The first waiter still sends its own first requests.
    pub(super) first_tries: bool,
    /// The lock has room for all waiters and more, and their requests are on their way. A new caller need not queue behind them.
    pub(super) has_room: bool,
    /// The time of the last "busy" reply of the backend.
    busy_at: Option<BootInstant>,
    /// The last known holder, and when it was known.
    holder: Option<(StoredLock, BootInstant)>,
    /// The time of the first request without a reply, and the reason of the last failure. `None`: the last request got
    /// a reply.
    missing_reply: Option<(BootInstant, String)>,
    /// Notifies the task that asks the backend. `None`: there is no task.
    pub(super) task: Option<Arc<Notify>>,
}

/// Names the queue of a call. Calls wait in one queue if they want the same locks in the same mode. For most, this is the name of
/// the lock.
pub(crate) fn queue_name(keys: &Keys, mode: LockMode) -> Cow<'_, str> {
    let name = keys.first().name();
    if mode == LockMode::Exclusive && !keys.are_several() {
        return Cow::Borrowed(name);
    }
    let names: Vec<_> = keys.all().iter().map(Key::name).collect();
    Cow::Owned(format!("{}\n{mode:?}", names.join("\n")))
}

/// The next step of the task that asks the backend.
pub(crate) enum NextStep {
    /// Acquire the lock for this waiter.
    Waiter(Arc<Waiter>),
    /// Wait: the first waiter sends its own requests.
    FirstTries,
    /// End: no waiter is left.
    End,
}

impl Waiters {
    pub(super) fn keys(&self) -> MutexGuard<'_, ByName> {
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the next step of `task`.
    pub(crate) fn next_step(&self, name: &str, task: &Arc<Notify>) -> NextStep {
        let mut keys = self.keys();
        let Some(queue) = keys.get_mut(name).filter(|queue| queue.is_task(task)) else {
            return NextStep::End;
        };
        match queue.waiters.front() {
            Some(first) if !queue.first_tries => return NextStep::Waiter(Arc::clone(first)),
            Some(_) if queue.needs_task() => return NextStep::FirstTries,
            Some(_) | None => {}
        }
        queue.task = None;
        remove_if_empty(&mut keys, name);
        NextStep::End
    }

    /// Removes the first waiter if it still sends its own requests: it is slow, or not polled. It joins the queue again
    /// later.
    pub(crate) fn skip_first(&self, name: &str) {
        let mut keys = self.keys();
        let slow = keys.get_mut(name).filter(|queue| queue.first_tries).and_then(|queue| {
            queue.first_tries = false;
            queue.waiters.pop_front()
        });
        drop(keys);
        drop(slow);
    }

    /// Returns the first waiter.
    pub(crate) fn first(&self, name: &str) -> Option<Arc<Waiter>> {
        self.keys().get(name).and_then(|queue| queue.waiters.front().cloned())
    }

    /// Returns how many callers wait.
    pub(crate) fn count(&self, name: &str) -> u64 {
        let count = self.keys().get(name).map_or(0, |queue| queue.waiters.len());
        u64::try_from(count).unwrap_or(u64::MAX)
    }

    /// Returns true if `condition` holds for a waiter.
    pub(crate) fn any(&self, name: &str, condition: fn(&Waiter) -> bool) -> bool {
        let keys = self.keys();
        let mut waiters = keys.get(name).into_iter().flat_map(|queue| &queue.waiters);
        waiters.any(|waiter| condition(waiter))
    }

    /// Returns the waiters behind the first one, at most `room`. They stay in the queue. Call [`end_batch`](Self::end_batch) when their
    /// requests have ended.
    pub(crate) fn begin_batch(&self, name: &str, room: usize) -> Vec<Arc<Waiter>> {
        let mut keys = self.keys();
        let Some(queue) = keys.get_mut(name) else {
            return Vec::new();
        };
        let batch: Vec<_> = queue.waiters.iter().skip(1).take(room).cloned().collect();
        queue.has_room = (1..room).contains(&batch.len());
        batch
    }

    pub(crate) fn end_batch(&self, name: &str) {
        if let Some(queue) = self.keys().get_mut(name) {
            queue.has_room = false;
        }
    }

    /// Removes `waiter`, because it gets a lease. `holder`: what the backend has stored for the lease. Returns how many others wait
    /// and are not overdue. `None`: it does not wait any more.
    pub(crate) fn take(&self, name: &str, waiter: &Arc<Waiter>, holder: &StoredLock, now: BootInstant) -> Option<u64> {
        let mut keys = self.keys();
        let queue = keys.get_mut(name)?;
        let index = queue.waiters.iter().position(|other| Arc::ptr_eq(other, waiter))?;
        queue.waiters.remove(index);
        (queue.holder, queue.missing_reply) = (Some((holder.clone(), now)), None);
        let others = queue.waiters.iter().filter(|other| !other.is_overdue()).count();
        remove_if_empty(&mut keys, name);
        Some(u64::try_from(others).unwrap_or(u64::MAX))
    }

    /// Removes and returns the first waiter, if it can use the rest of the lease.
    fn take_for_hand_off(&self, lease: &LeaseInner, now: BootInstant) -> Option<Arc<Waiter>> {
        let mut keys = self.keys();
        let queue = keys
            .get_mut(&*queue_name(&lease.claim.keys, lease.claim.value.mode))
            .filter(|queue| !queue.first_tries)?;
        queue
            .waiters
            .front()
            .filter(|waiter| is_enough_for(lease, waiter, now))?;
        let waiter = queue.waiters.pop_front();
        if queue.waiters.is_empty() {
            // The task must release its position in the backend's queue.
            let task = queue.task.clone();
            drop(keys);
            if let Some(task) = task {
                task.notify_one();
            }
        }
        waiter
    }

    /// Records the reply that `holder` has the lock.
    pub(crate) fn record_busy(&self, name: &str, holder: Option<&StoredLock>, now: BootInstant) {
        if let Some(queue) = self.keys().get_mut(name) {
            queue.busy_at = Some(now);
            queue.holder = holder.map(|holder| (holder.clone(), now));
            queue.missing_reply = None;
        }
    }

    /// Records that a request that was sent at `sent` got no reply.
    pub(crate) fn record_missing_reply(&self, name: &str, sent: BootInstant, reason: &str) {
        if let Some(queue) = self.keys().get_mut(name) {
            queue.missing_reply.get_or_insert_with(|| (sent, String::new())).1 = reason.to_owned();
        }
    }

    /// Records a reply that names no holder.
    pub(crate) fn record_reply(&self, name: &str) {
        if let Some(queue) = self.keys().get_mut(name) {
            queue.missing_reply = None;
        }
    }

    /// Returns when the first request without a reply was sent, and why the last one failed. `None`: the last request
    /// got a reply.
    pub(crate) fn missing_reply(&self, name: &str) -> Option<(BootInstant, String)> {
        self.keys().get(name)?.missing_reply.clone()
    }

    /// Returns the last known holder, with its remaining ttl at `now`.
    pub(crate) fn holder(&self, name: &str, now: BootInstant) -> Option<StoredLock> {
        let (holder, at) = self.keys().get(name)?.holder.clone()?;
        Some(StoredLock {
            remaining: holder
                .remaining
                .map(|remaining| remaining.saturating_sub(now.since(at))),
            ..holder
        })
    }

    /// Returns true if the backend has just replied that the lock is taken.
    pub(crate) fn is_busy_now(&self, name: &str, now: BootInstant) -> bool {
        self.keys().get(name).is_some_and(|queue| queue.is_busy_at(now))
    }

    /// Refuses the waiters for which `which` returns an error.
    pub(crate) fn refuse(&self, name: &str, which: impl Fn(&Waiter) -> Option<LockError>) {
        let mut refused = Vec::new();
        let mut keys = self.keys();
        if let Some(queue) = keys.get_mut(name) {
            queue.waiters.retain(|waiter| match which(waiter) {
                Some(error) => {
                    refused.push((Arc::clone(waiter), error));
                    false
                }
                None => true,
            });
        }
        remove_if_empty(&mut keys, name);
        drop(keys);
        for (waiter, error) in refused {
            waiter.finish(Err(error));
        }
    }

    /// Records the end of `task`. Returns true if it ended before [`NextStep::End`].
    pub(crate) fn task_ended(&self, name: &str, task: &Arc<Notify>) -> bool {
        let mut keys = self.keys();
        let was = keys
            .get_mut(name)
            .and_then(|queue| queue.task.take_if(|current| Arc::ptr_eq(current, task)));
        remove_if_empty(&mut keys, name);
        drop(keys);
        was.is_some()
    }

    /// Refuses the waiters that a shutdown does not let wait. Later callers check for the shutdown themselves.
    pub(crate) fn shut_down(&self, shared: &Shared) {
        let mut closed = Vec::new();
        self.keys().retain(|_, queue| {
            let first = queue.waiters.front().cloned();
            let (refused, stay): (VecDeque<_>, _) = std::mem::take(&mut queue.waiters)
                .into_iter()
                .partition(|waiter| shared.is_closed_to(waiter.options.caller));
            queue.waiters = stay;
            let is_same = |(first, now): (&Arc<Waiter>, _)| Arc::ptr_eq(first, now);
            queue.first_tries &= first.as_ref().zip(queue.waiters.front()).is_some_and(is_same);
            closed.push((refused, queue.task.clone()));
            !queue.waiters.is_empty() || queue.task.is_some()
        });
        for (refused, task) in closed {
            for waiter in refused {
                waiter.finish(Err(waiter.shut_down_error()));
            }
            if let Some(task) = task {
                task.notify_one();
            }
        }
    }
}

impl HandOff for Waiters {
    fn hand_off(self: Arc<Self>, lease: &LeaseInner, keeper: &Arc<LeaseKeeper>, loss: Option<LostReason>) -> bool {
        let HandOffBudget { left, until } = lease.hand_offs;
        let now = lease.clock.now();
        let may_hand_off = left > 0
            && loss.is_none()
            && now < until
            && lease.options.hold_at_least.is_none()
            && !lease.shared.is_closed_to(Caller::Outside);
        let Some(waiter) = may_hand_off.then(|| self.take_for_hand_off(lease, now)).flatten() else {
            return false;
        };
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
            hand_offs: HandOffBudget { left: left - 1, until },
        };
        waiter.grant(grant, Arc::clone(keeper));
        true
    }
}

/// Returns the limits for a lease that was granted at `granted_at`, with so many fences, while so many others wait.
pub(crate) fn hand_off_budget(granted_at: BootInstant, fences: u64, others: u64) -> HandOffBudget {
    HandOffBudget {
        left: others.min(fences - 1),
        until: granted_at.plus(HAND_OFF_PERIOD),
    }
}

/// Returns true if the waiter can use the rest of the lease. A lease that is never renewed must have its whole ttl. The
/// ttl must be the same, or a renewal could shorten the lease.
fn is_enough_for(lease: &LeaseInner, waiter: &Waiter, now: BootInstant) -> bool {
    let min_remaining = (waiter.options.lease.ttl / 4).min(MIN_REMAINING_TTL);
    waiter.options.lease.ttl == lease.options.ttl
        && waiter.options.lease.renew_every.is_some()
        && !waiter.is_overdue()
        && lease.deadline().since(now) >= min_remaining
}

impl KeyWaiters {
    fn is_task(&self, task: &Arc<Notify>) -> bool {
        self.task.as_ref().is_some_and(|current| Arc::ptr_eq(current, task))
    }

    pub(super) fn is_busy_at(&self, now: BootInstant) -> bool {
        self.busy_at.is_some_and(|at| now < at.plus(BUSY_REPLY_LIFETIME))
    }

    /// Returns true if a waiter does not send its own requests.
    pub(super) fn needs_task(&self) -> bool {
        self.waiters.len() > usize::from(self.first_tries)
    }

    /// Returns a new task that must be started, if there is none and a waiter needs one.
    pub(super) fn new_task(&mut self) -> Option<Arc<Notify>> {
        let needs_new = self.task.is_none() && self.needs_task();
        needs_new.then(|| Arc::clone(self.task.insert(Arc::default())))
    }
}

/// Removes the queue of a key without waiters and without a task.
pub(super) fn remove_if_empty(keys: &mut ByName, name: &str) {
    if keys
        .get(name)
        .is_some_and(|queue| queue.waiters.is_empty() && queue.task.is_none())
    {
        keys.remove(name);
    }
}

/// Starts the task that asks the backend for the waiters of `name`.
pub(super) fn start_task(task: Option<Arc<Notify>>, name: &str, acquirer: &Acquirer) {
    if let Some(changed) = task {
        let run = task::run(acquirer.clone(), name.to_owned(), changed);
        acquirer.background().spawn(run);
    }
}

#[cfg(test)]
mod tests;
