//! Passes a lock to the waiters of this process when its lease ends.
//!
//! If possible, the lease is *handed off* without a request: the next waiter inherits the claim and
//! the deadline, and gets the next fencing token. Otherwise the release wakes the waiters.

use std::time::Duration;

use super::grant::Grant;
use super::wait_queues::{CallId, LastReply, Queue, QueueName, Queues, WaitQueues, Waiter};
use crate::backend::{Claim, Successor};
use crate::background::clock::BootInstant;
use crate::fence::Fence;
use crate::key::Keys;
use crate::lease::active_leases::Waiters;
use crate::lease::state::{HandOffBudget, LeaseInner, NewLease, next_renewal};
use crate::options::LockMode;

/// A hand-off needs this much time left on the lease, or a quarter of the ttl if that is less.
const MIN_REMAINING: Duration = Duration::from_millis(500);

impl Waiters for WaitQueues {
    fn hand_off(&self, lease: &LeaseInner, budget: &HandOffBudget) -> bool {
        let now = lease.clock.now();
        let (deadline, renewal) = lease.schedule_after_hand_off(now);
        let (ttl, remaining) = (lease.options.ttl, deadline.since(now));
        if budget.left == 0 || now >= budget.until || remaining < MIN_REMAINING.min(ttl / 4) {
            return false;
        }
        self.with(|queues| {
            let first = queues.first(&QueueName::exclusive(lease.key().name().into()));
            let Some((id, next)) = first.filter(|(_, next)| next.claim.is_idle()) else {
                return false;
            };
            let options = next.options.lease;
            // The ttl must match, because a renewal with a shorter ttl would end the lock before
            // the inherited deadline. `long_hold` must match, because a hand-off does not update
            // the stored value that operators see.
            let suits = next.claim.get().is_plain()
                && next.arrived <= budget.requested_at
                && (options.ttl, &next.claim.get().value.long_hold) == (ttl, &lease.claim.value.long_hold)
                && options.renew_every.is_some();
            if !suits {
                return false;
            }
            let lease = NewLease {
                claim: lease.claim.clone(),
                fence: Fence::from(lease.fence.get() + 1),
                deadline,
                next_renewal: next_renewal(now, &options).min(renewal).min(now.plus(remaining / 4)),
                granted_at: now,
                place: BootInstant::NEVER,
                hand_offs: Some(Box::new(HandOffBudget {
                    left: budget.left - 1,
                    ..*budget
                })),
            };
            next.claim.accept_hand_off(Grant {
                lease,
                room: 0,
                sent: now,
            });
            queues.notify(id);
            true
        })
    }

    fn has_queue_for(&self, keys: &Keys) -> bool {
        let mut names = keys.all().iter().map(|key| QueueName::exclusive(key.name().into()));
        names.any(|exclusive| self.with(|queues| queues.of_lock(&exclusive).next().is_some()))
    }

    fn vacate(&self, lease: &LeaseInner) {
        let now = lease.clock.now();
        for key in lease.claim.keys.all() {
            self.with(|queues| queues.vacancies.add(key.name().into(), lease.place, now));
        }
    }

    fn wake(&self, released: &Claim, now: BootInstant) -> Option<Successor> {
        let exclusive = QueueName::exclusive(released.key().name().into());
        self.with(|queues| {
            // Skip queues that have no reply yet, because they are about to send a request. Skip
            // failing queues too, so that they keep their backoff.
            let is_waiting =
                |queue: &&Queue| matches!(queue.last_reply, LastReply::Granted { .. } | LastReply::Refused(..));
            let mut woken = Vec::new();
            for (QueueName { mode, .. }, queue) in queues.of_lock(&exclusive).filter(|(_, queue)| is_waiting(queue)) {
                let calls = queue.calls.values().copied();
                let is_asleep = |id: &CallId| queues.waiters.get(id).is_some_and(|waiter| !waiter.is_woken);
                match (released.value.mode, mode) {
                    (LockMode::Shared, LockMode::Shared) => {}
                    (LockMode::Permits(_), LockMode::Permits(_)) => woken.extend(calls.filter(is_asleep).take(1)),
                    _ => woken.extend(calls.take(mode.capacity())),
                }
            }
            queues.wake(woken);
            let calls = queues.by_name.get(&exclusive).filter(is_waiting)?.calls.len() as u64;
            let (_, next) = queues.first(&exclusive).filter(|_| self.has_positions)?;
            Some(Successor {
                waiter: next.claim.become_successor()?,
                value: next.claim.get().value.clone(),
                waited: next.waited(now),
                calls,
            })
        })
    }
}

impl Queues {
    /// Returns the queues of the lock whose exclusive queue has this name.
    fn of_lock<'a>(&'a self, exclusive: &'a QueueName) -> impl Iterator<Item = (&'a QueueName, &'a Queue)> {
        self.by_name
            .range(exclusive..)
            .take_while(|(name, _)| name.lock == exclusive.lock)
    }

    /// Returns the first waiter of a queue.
    fn first(&mut self, name: &QueueName) -> Option<(CallId, &mut Waiter)> {
        let id = self.by_name.get(name)?.first()?;
        Some((id, self.waiters.get_mut(&id)?))
    }
}
