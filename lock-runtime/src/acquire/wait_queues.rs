//! The calls of this process that want a lock, and their wait queues: one for each key and mode.
//!
//! A queue is in arrival order. Only its first waiter polls the server and has a position there.
//! The others sleep until they are first, or until there is room for them. In an overload, new
//! calls take the places of those that give up (see [`Vacancies`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::DropGuard;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::grant::Timing;
use super::vacancies::Vacancies;
use super::waiter_claim::WaiterClaim;
use crate::backend::{Capabilities, OwnerToken};
use crate::background::clock::{BootInstant, Clock};
use crate::holder::StoredLock;
use crate::key::{Key, hash};
use crate::options::{LockMode, ResolvedOptions, Role};
use crate::sync::Mutex;

/// Numbers the calls in the order of their arrival.
pub(super) type CallId = u64;

/// A place in a queue: since when it has been taken, and which call has it now.
type Place = (BootInstant, CallId);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueName {
    /// Comes first, because it is faster to compare than `lock`.
    hash: u64,
    pub(super) lock: Arc<str>,
    pub(super) mode: LockMode,
    /// Calls with `once` have a separate queue, because only they can use a cached result.
    pub(super) accepts_result: bool,
}

impl QueueName {
    pub(super) fn new(key: &Key, options: &ResolvedOptions) -> Self {
        Self {
            mode: options.mode,
            accepts_result: options.accepts_result,
            ..Self::exclusive(key.name().into())
        }
    }

    /// Returns the name of the lock's exclusive queue, which sorts before the lock's other queues.
    pub(super) fn exclusive(lock: Arc<str>) -> Self {
        Self {
            hash: hash(&lock),
            lock,
            mode: LockMode::Exclusive,
            accepts_result: false,
        }
    }
}

pub(super) struct WaitQueues {
    queues: Mutex<Queues>,
    /// True if the server has wait queues too.
    pub(super) has_positions: bool,
}

impl WaitQueues {
    pub(super) fn new(capabilities: &Capabilities) -> Self {
        Self {
            queues: Mutex::default(),
            has_positions: capabilities.has_wait_queues,
        }
    }

    /// Calls `change` under the mutex. Wakes tasks only after unlocking, because a waker can run
    /// arbitrary code.
    pub(super) fn with<T>(&self, change: impl FnOnce(&mut Queues) -> T) -> T {
        let mut queues = self.queues.lock();
        let output = change(&mut queues);
        let changed = std::mem::take(&mut queues.changed);
        drop(queues);
        changed.iter().for_each(|call| call.notify_one());
        output
    }
}

#[derive(Default)]
pub(super) struct Queues {
    /// All calls in progress, including those that are in no queue.
    pub(super) waiters: BTreeMap<CallId, Box<Waiter>>,
    /// The queues that have a waiter.
    pub(super) by_name: BTreeMap<QueueName, Queue>,
    pub(super) vacancies: Vacancies,
    last_id: CallId,
    /// The calls to wake once the mutex is unlocked.
    changed: Vec<Arc<Notify>>,
}

/// The state of a call that is shared with other calls, releases and the shutdown.
pub(super) struct Waiter {
    pub(super) claim: WaiterClaim,
    pub(super) options: ResolvedOptions,
    pub(super) arrived: BootInstant,
    pub(super) queue: Option<(QueueName, Place)>,
    /// True if the call has taken a vacancy at the front of its queue.
    pub(super) has_skipped_queue: bool,
    /// True if the call was woken because it may now get the lock. Stays set until the call gets
    /// its reply, so that a second free permit wakes a different call.
    pub(super) is_woken: bool,
    /// Notifies the call that its state has changed.
    pub(super) changed: Arc<Notify>,
    /// Dropping these guards cancels the request in flight, and stops a shutdown from waiting for
    /// the call.
    pub(super) _guards: (DropGuard, TaskTrackerToken),
}

impl Waiter {
    /// Returns the time that determines the call's position in the server's wait queues.
    pub(super) fn waited(&self, now: BootInstant) -> Duration {
        match &self.queue {
            // A place that the call has inherited on one key does not count on its other keys.
            Some((_, (since, _))) if !self.claim.get().keys.are_several() => now.since(*since),
            _ => now.since(self.waiting_since()),
        }
    }

    /// Returns the time of the place that becomes vacant if the call gives up.
    ///
    /// Readers need no vacancies, because they all fit, and a job comes back to its place. The
    /// first place is passed on only once. Otherwise callers that give up sooner than any reply can
    /// come would keep it forever.
    pub(super) fn place_to_leave(&self) -> Option<BootInstant> {
        let (name, (since, _)) = self.queue.as_ref()?;
        let keeps = name.mode == LockMode::Shared || self.options.lease.role == Role::Job || self.has_skipped_queue;
        (!keeps).then_some(*since)
    }

    fn waiting_since(&self) -> BootInstant {
        self.arrived.minus(self.options.head_start)
    }

    pub(super) fn queue_name(&self) -> Option<&QueueName> {
        self.queue.as_ref().map(|(name, _)| name)
    }
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) calls: BTreeMap<Place, CallId>,
    pub(super) last_reply: LastReply,
}

impl Queue {
    pub(super) fn first(&self) -> Option<CallId> {
        self.calls.values().next().copied()
    }
}

/// The last reply that any call in the queue has received.
#[derive(Default, Clone)]
pub(super) enum LastReply {
    /// There is no reply yet, so the lock is probably free.
    #[default]
    None,
    /// One of the calls got the lock. The first waiter sends nothing before `quiet_until`.
    Granted {
        holder: OwnerToken,
        at: BootInstant,
        deadline: BootInstant,
        quiet_until: BootInstant,
    },
    Refused(StoredLock, Timing),
    Failing {
        since: BootInstant,
    },
}

impl Queues {
    /// Adds a call. If it may wait, it joins the longest queue among its keys.
    pub(super) fn insert(&mut self, waiter: Box<Waiter>) -> CallId {
        let (claim, options) = (waiter.claim.get(), &waiter.options);
        let keys = claim.keys.all().iter().filter(|_| options.wait.holder.is_some());
        let lengths = keys.map(|key| QueueName::new(key, options)).map(|name| {
            let len = self.by_name.get(&name).map_or(0, |queue| queue.calls.len());
            (len, name)
        });
        // Only a plain exclusive call creates a queue at once. Other calls may succeed
        // concurrently, so they join an existing queue, but create one only after a refusal.
        let creates_queue = claim.is_plain() && !options.accepts_result;
        // Of equal lengths, the last name wins, whatever its hash is.
        let longest = lengths
            .max_by(|one, other| (one.0, &one.1.lock).cmp(&(other.0, &other.1.lock)))
            .filter(|(len, _)| *len > 0 || creates_queue);
        self.last_id += 1;
        self.waiters.insert(self.last_id, waiter);
        self.move_to(self.last_id, longest.map(|(_, name)| name));
        self.last_id
    }

    /// Removes a call. Drop the returned value after the mutex is unlocked.
    pub(super) fn remove(&mut self, id: CallId) -> Option<Box<Waiter>> {
        self.move_to(id, None);
        let mut waiter = self.waiters.remove(&id)?;
        waiter.claim.withdraw_as_successor();
        Some(waiter)
    }

    /// Removes a call that ends without the lock. Drop the returned value after the mutex is
    /// unlocked.
    pub(super) fn give_up(&mut self, id: CallId, clock: Clock) -> Option<Box<Waiter>> {
        let waiter = self.waiters.get(&id)?;
        let (name, place) = (waiter.queue_name().cloned(), waiter.place_to_leave());
        let waiter = self.remove(id)?;
        let Some(name) = name else {
            return Some(waiter);
        };
        if let Some(since) = place {
            self.vacancies.add(Arc::clone(&name.lock), since, clock.now());
        }
        // The lock may be free, and the next call has not heard of that.
        if waiter.is_woken {
            self.wake(self.by_name.get(&name).and_then(Queue::first));
        }
        Some(waiter)
    }

    /// Removes and wakes the calls for which `which` returns true.
    pub(super) fn remove_if(&mut self, which: impl Fn(&Waiter) -> bool) -> Vec<Waiter> {
        let selected = self.waiters.iter().filter(|(_, waiter)| which(waiter));
        let ids: Vec<_> = selected.map(|(id, _)| *id).collect();
        ids.iter().for_each(|id| self.notify(*id));
        ids.into_iter().filter_map(|id| Some(*self.remove(id)?)).collect()
    }

    /// Moves a call to the queue `name`, or out of its queue for `None`. It takes a vacancy there,
    /// or else the place of its arrival.
    pub(super) fn move_to(&mut self, id: CallId, name: Option<QueueName>) {
        let waiter = self.waiters.get_mut(&id);
        let Some(waiter) = waiter.filter(|waiter| waiter.queue_name() != name.as_ref()) else {
            return;
        };
        let new = name.map(|name| {
            let own = waiter.waiting_since();
            let vacancy = (name.mode != LockMode::Shared).then(|| self.vacancies.take(&name.lock, own));
            let place = (vacancy.flatten().unwrap_or(own), id);
            let first = self.by_name.get(&name).and_then(|queue| queue.calls.keys().next());
            waiter.has_skipped_queue |= place.0 < own && first.is_none_or(|first| place < *first);
            (name, place)
        });
        if let Some((old, place)) = std::mem::replace(&mut waiter.queue, new.clone())
            && let Some(queue) = self.by_name.get_mut(&old)
        {
            queue.calls.remove(&place);
            let was_behind = queue.calls.keys().next() < Some(&place);
            match queue.first() {
                None => drop(self.by_name.remove(&old)),
                Some(first) if was_behind && self.never_polls(first) => self.wake([first]),
                Some(first) => self.notify(first),
            }
        }
        if let Some((name, place)) = new {
            let queue = self.by_name.entry(name).or_default();
            let first = queue.first();
            queue.calls.insert(place, id);
            // The first waiter now also polls for this call, so it must not sleep on.
            let must_wake = |first: &_| self.never_polls(*first) || (self.is_patient(*first) && !self.is_patient(id));
            self.wake(first.filter(must_wake));
        }
    }

    /// Moves a call to the queue of the key that refused it. Later calls that need the same key
    /// move too. Otherwise each would block the old queue for a round trip, only to be refused.
    pub(super) fn move_with_followers(&mut self, id: CallId, name: &QueueName) {
        let old = self.waiters.get(&id).and_then(|waiter| waiter.queue.as_ref());
        let old = old.filter(|(old, _)| old != name);
        let younger = old.and_then(|(old, place)| Some(self.by_name.get(old)?.calls.range(place..)));
        let follows = |other: &CallId| {
            let waiter = self.waiters.get(other);
            waiter.is_some_and(|waiter| waiter.claim.is_idle() && waiter.claim.get().keys.contain(&name.lock))
        };
        let followers: Vec<_> = younger
            .into_iter()
            .flatten()
            .map(|(_, id)| *id)
            .filter(follows)
            .collect();
        for call in followers.into_iter().chain([id]) {
            self.move_to(call, Some(name.clone()));
        }
    }

    pub(super) fn queue_of(&mut self, id: CallId) -> Option<&mut Queue> {
        self.by_name.get_mut(self.waiters.get(&id)?.queue_name()?)
    }

    /// Returns true if all calls in the queue of the call `id` are patient.
    pub(super) fn all_are_patient(&self, id: CallId) -> bool {
        let queue = self
            .waiters
            .get(&id)
            .and_then(|waiter| self.by_name.get(waiter.queue_name()?));
        queue.is_some_and(|queue| queue.calls.values().all(|id| self.is_patient(*id)))
    }

    /// A first waiter that never polls must be woken to tell the backend the length of its queue.
    fn never_polls(&self, id: CallId) -> bool {
        self.waiters.get(&id).is_some_and(|waiter| waiter.options.is_in_process)
    }

    fn is_patient(&self, id: CallId) -> bool {
        self.waiters.get(&id).is_some_and(|waiter| waiter.options.is_patient())
    }

    pub(super) fn get_mut(&mut self, id: CallId) -> Option<(&mut Waiter, Option<&Queue>)> {
        let waiter = self.waiters.get_mut(&id)?;
        let queue = waiter.queue_name().and_then(|name| self.by_name.get(name));
        Some((waiter, queue))
    }

    /// Records a reply in the queue of the call `id`, and wakes the first `room` other waiters.
    pub(super) fn record(&mut self, id: CallId, reply: LastReply, room: usize) {
        let Some(queue) = self.queue_of(id) else {
            return;
        };
        queue.last_reply = reply;
        let others = queue.calls.values().copied().filter(|other| *other != id);
        let woken: Vec<_> = others.take(room).collect();
        self.wake(woken);
    }

    pub(super) fn wake_all(&mut self, id: CallId) {
        let calls = self.queue_of(id).map(|queue| queue.calls.clone());
        self.wake(calls.unwrap_or_default().into_values());
    }

    /// Wakes these calls, so that each sends a request. Skips a reader or semaphore call that is
    /// behind an older local writer, because the server would refuse it.
    pub(super) fn wake(&mut self, calls: impl IntoIterator<Item = CallId>) {
        for id in calls {
            let Some(waiter) = self.waiters.get_mut(&id).filter(|waiter| !waiter.is_woken) else {
                continue;
            };
            let shared = waiter
                .queue
                .as_ref()
                .filter(|(name, _)| name.mode != LockMode::Exclusive);
            let is_behind_writer = shared.is_some_and(|(name, place)| {
                let writers = self.by_name.get(&QueueName::exclusive(Arc::clone(&name.lock)));
                writers.is_some_and(|writers| writers.calls.keys().next() < Some(place))
            });
            if !is_behind_writer {
                waiter.is_woken = true;
                self.notify(id);
            }
        }
    }

    pub(super) fn notify(&mut self, id: CallId) {
        let waiter = self.waiters.get(&id);
        self.changed.extend(waiter.map(|waiter| Arc::clone(&waiter.changed)));
    }
}
