//! The in-memory table of locks, with their holders and wait queues.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use uuid::Uuid;

#[cfg(feature = "queue")]
use super::jobs::NamespaceJobs;
use super::unix_time::Origin;
use crate::backend::wake_subscribers::{Notifier, NotifierSubscription};
use crate::backend::{
    AcquireRequest, Acquired, AfterRelease, Claim, Fences, OwnerToken, POSITION_TTL, Record, RecordKind, Refusal,
    Release, Released, Renewed, WaitsFor,
};
use crate::background::clock::{BootInstant, Clock};
use crate::fence::Fence;
use crate::holder::{HeldLock, StoredLock, WaitingProcess};
use crate::options::LockMode;
use crate::sync::Mutex;

#[derive(Default)]
pub(crate) struct LockTable {
    state: Mutex<LockTableState>,
    pub(super) records: Mutex<HashMap<(String, RecordKind), Record>>,
    #[cfg(feature = "queue")]
    jobs: Mutex<HashMap<String, Arc<NamespaceJobs>>>,
}

#[derive(Default)]
struct LockTableState {
    /// The locks by name, sorted so that `list` can return them in pages. Expired locks may stay
    /// here until the next `sweep`.
    locks: BTreeMap<Box<str>, Lock>,
    /// The notifier for each job channel, schedule, or owner token of a waiter. An entry without
    /// subscribers stays until the next `sweep`.
    topics: HashMap<String, Weak<Notifier>>,
    origin: Origin,
    /// The last fencing token issued for any lock.
    last_fence: u64,
    last_arrival: u64,
    /// The cached results and their expiry times.
    #[cfg(feature = "once")]
    results: HashMap<String, (Arc<str>, BootInstant)>,
    /// The owner tokens of recently force-released locks, and who released them.
    released_by_force: VecDeque<(Uuid, String)>,
    /// The notifiers to call once the mutex is unlocked, because waking a task runs executor code.
    pending: Vec<Arc<Notifier>>,
    /// Unused entries are removed when `locks` or `topics` reaches this size.
    sweep_at: usize,
}

/// A lock that is held, or for which a process waits.
#[derive(Default)]
struct Lock {
    /// The holders, in acquisition order. Only shared locks and semaphores have more than one.
    holders: Vec<LockHolder>,
    /// The wait queue, sorted by when each call began.
    waiting: Vec<WaitEntry>,
}

struct LockHolder {
    value: OwnerToken,
    expires: BootInstant,
}

/// An entry in a lock's wait queue. It stands for the calls of one process that wait for the lock.
struct WaitEntry {
    value: OwnerToken,
    calls: u64,
    /// When the first call of this process started waiting.
    since: Arrival,
    valid_until: BootInstant,
}

impl WaitEntry {
    /// Returns true if the entry lasts longer than usual, because its waiter polls rarely.
    fn is_asleep(&self, now: BootInstant) -> bool {
        self.valid_until > now.plus(POSITION_TTL)
    }
}

/// When a claim arrived, and a sequence number that breaks ties. Ties are common with a paused
/// clock.
type Arrival = (BootInstant, u64);

const LOCKS_PER_PAGE: usize = 500;
/// How many force-releases are remembered, so that a holder can look up who released its lock.
const MAX_FORCED_RELEASES: usize = 100;
const SWEEP_THRESHOLD: usize = 1_024;

impl LockTable {
    pub(super) fn after(fence: u64) -> Self {
        let table = Self::default();
        table.state().last_fence = fence;
        table
    }

    pub(super) fn last_fence(&self) -> u64 {
        self.state().last_fence
    }

    fn state(&self) -> MutexGuard<'_, LockTableState> {
        self.state.lock()
    }

    #[cfg(feature = "queue")]
    pub(super) fn jobs(&self, namespace: &str) -> Arc<NamespaceJobs> {
        let mut jobs = self.jobs.lock();
        Arc::clone(jobs.entry(namespace.to_owned()).or_default())
    }

    #[cfg(feature = "queue")]
    pub(super) fn has_jobs(&self) -> bool {
        let jobs = self.jobs.lock();
        jobs.values().any(|jobs| jobs.has_jobs())
    }

    /// Calls `change` under the mutex, and then notifies the subscribers.
    fn change<T>(&self, change: impl FnOnce(&mut LockTableState) -> T) -> T {
        let mut state = self.state();
        let output = change(&mut state);
        let pending = std::mem::take(&mut state.pending);
        drop(state);
        pending.iter().for_each(|topic| topic.notify());
        output
    }

    /// Grants all of the claim's locks, unless another claim blocks one of them.
    pub(super) fn acquire(&self, claim: &Claim, request: AcquireRequest, now: BootInstant) -> Acquired {
        self.change(|state| {
            #[cfg(feature = "once")]
            if request.max_result_len.is_some()
                && let Some((result, _)) = state.results.get(claim.name()).filter(|(_, until)| *until > now)
            {
                let result = Arc::clone(result);
                state.leave_queue(claim.name(), &claim.value, now);
                return Acquired::Cached(Some(result));
            }
            let (keys, mut since) = (claim.keys.all(), state.arrival(now.minus(request.waited)));
            let mut had_position = false;
            for lock in keys.iter().filter_map(|key| state.locks.get(key.name())) {
                if let Some(own) = lock.waiting_index(&claim.value) {
                    since = lock.waiting[own].since;
                    had_position |= lock.waiting[own].valid_until > now;
                }
            }
            let mut holders = Vec::new();
            for (key_index, key) in keys.iter().enumerate() {
                // A holder that expires wakes nobody.
                let first = state.locks.get(key.name()).and_then(|lock| lock.waiting.first());
                if first.is_some_and(|first| first.is_asleep(now)) {
                    state.settle(key.name(), now);
                }
                let lock = state.locks.get_mut(key.name());
                let holder = lock.and_then(|lock| lock.refusal(&claim.value, since, now));
                holders.extend(holder.map(|holder| StoredLock { key_index, ..holder }));
            }
            if holders.is_empty() {
                return state.grant(claim, request, now);
            }
            if let Some(queue) = request.queue {
                for (index, key) in keys.iter().enumerate() {
                    let has_position = |lock: &Lock| lock.waiting_index(&claim.value).is_some();
                    let is_wanted = [WaitsFor::All, WaitsFor::Key(index)].contains(&queue.waits_for);
                    let refuses = holders.iter().any(|holder| holder.key_index == index);
                    if is_wanted && (refuses || state.locks.get(key.name()).is_some_and(has_position)) {
                        state.locks.entry(key.name().into()).or_default().join(WaitEntry {
                            value: claim.value.clone(),
                            calls: queue.calls,
                            since,
                            valid_until: now.plus(queue.position_ttl + queue.sleep),
                        });
                    } else {
                        state.leave_queue(key.name(), &claim.value, now);
                    }
                }
            }
            Acquired::Refused(Refusal {
                holders,
                had_position,
                ..Refusal::default()
            })
        })
    }

    pub(super) fn renew(&self, claim: &Claim, ttl: Duration, now: BootInstant) -> Renewed {
        let mut state = self.state();
        let Some(lock) = state.held_lock(claim.name(), now) else {
            return Renewed::Missing;
        };
        let Some(index) = lock.holder_index(&claim.value) else {
            return Renewed::Taken;
        };
        // A later renewal may have run since this one read the clock.
        let holder = &mut lock.holders[index];
        holder.expires = holder.expires.max(now.plus(ttl));
        Renewed::Extended
    }

    pub(super) fn release(&self, claim: &Claim, release: Release, now: BootInstant) -> Released {
        self.change(|state| {
            let (_, number) = state.arrival(now);
            let Some(lock) = state.locks.get_mut(claim.name()) else {
                return Released::Missing;
            };
            let released = lock.release(&claim.value, release.after, now);
            // Requests run on their callers' threads, so the successor may have left already.
            // Nobody would remove its position then.
            if let Some(successor) = release.successor.filter(|next| next.waiter.strong_count() > 0) {
                lock.join(WaitEntry {
                    value: successor.value,
                    calls: successor.calls,
                    since: (now.minus(successor.waited), number),
                    valid_until: now.plus(POSITION_TTL),
                });
            }
            // With other holders or `hold_at_least`, the waiters must learn when the lock expires.
            let told = lock.waiting.iter().filter(|_| !lock.holders.is_empty());
            let tokens: Vec<_> = told.map(|entry| entry.value.token.to_string()).collect();
            tokens.iter().for_each(|token| state.notify(token));
            state.settle(claim.name(), now);
            released
        })
    }

    pub(super) fn inspect(&self, name: &str, now: BootInstant) -> Option<HeldLock> {
        self.state().locks.get(name)?.held(name, now)
    }

    /// Returns a sorted page of the locks whose names begin with `prefix`, and the cursor for the
    /// next page. Returns `None` after the last page.
    pub(super) fn list(&self, prefix: &str, after: Bound<&str>, now: BootInstant) -> Option<(Vec<HeldLock>, String)> {
        let state = self.state();
        let page = state.locks.range::<str, _>((after, Bound::Unbounded));
        let page: Vec<_> = page
            .take_while(|(name, _)| name.starts_with(prefix))
            .take(LOCKS_PER_PAGE)
            .collect();
        let last = page.last()?.0.to_string();
        let held = page.iter().filter_map(|(name, lock)| lock.held(name, now));
        Some((held.collect(), last))
    }

    pub(super) fn force_release(&self, name: &str, by: &str, only: Option<&str>, now: BootInstant) -> bool {
        self.change(|state| {
            let lock = state.held_lock(name, now);
            let oldest = lock.as_ref().and_then(|lock| lock.holders.first());
            if only.is_some_and(|only| oldest.is_none_or(|holder| holder.value.token.to_string() != only)) {
                return false;
            }
            let holders = lock.map(|lock| std::mem::take(&mut lock.holders)).unwrap_or_default();
            for holder in &holders {
                state.released_by_force.truncate(MAX_FORCED_RELEASES - 1);
                state.released_by_force.push_front((holder.value.token, by.to_owned()));
            }
            state.settle(name, now);
            !holders.is_empty()
        })
    }

    pub(super) fn released_by(&self, token: Uuid) -> Option<String> {
        let state = self.state();
        let mut released = state.released_by_force.iter();
        released.find_map(|(of, by)| (*of == token).then(|| by.clone()))
    }

    #[cfg(feature = "once")]
    pub(super) fn store_result(&self, name: &str, result: &str, result_ttl: Duration, now: BootInstant) -> bool {
        let mut state = self.state();
        state.results.retain(|_, (_, until)| *until > now);
        let entry = state.results.entry(name.to_owned());
        let (cached, _) = entry.or_insert_with(|| (result.into(), now.plus(result_ttl)));
        **cached == *result
    }

    #[cfg(feature = "once")]
    pub(super) fn forget(&self, name: &str, now: BootInstant) -> bool {
        self.state().results.remove(name).is_some_and(|(_, until)| until > now)
    }

    /// Returns this table's time, in milliseconds since 1970.
    pub(super) fn unix_millis(&self) -> u64 {
        self.state().unix_micros(Clock::for_caller().now()) / 1_000
    }

    /// Subscribes to a waiter's owner token, a job channel, or the name of a schedule.
    pub(super) fn subscribe(&self, name: &str) -> NotifierSubscription {
        let mut state = self.state();
        state.sweep(Clock::for_caller().now());
        let topic = state.topic(name).unwrap_or_default();
        state.topics.insert(name.to_owned(), Arc::downgrade(&topic));
        topic.subscribe()
    }

    pub(super) fn notify(&self, name: &str) {
        self.change(|state| state.notify(name));
    }
}

impl LockTableState {
    fn arrival(&mut self, time: BootInstant) -> Arrival {
        self.last_arrival += 1;
        (time, self.last_arrival)
    }

    fn unix_micros(&self, now: BootInstant) -> u64 {
        self.origin.unix_time(now, Duration::as_micros)
    }

    /// Reserves `count` fencing tokens. The first is the time in microseconds, or the last token
    /// plus one if that is larger.
    fn next_fences(&mut self, now: BootInstant, count: u64) -> Fences {
        let first = self.unix_micros(now).max(self.last_fence + 1);
        self.last_fence = first + count - 1;
        let first = Fence::from(first);
        Fences { first, count }
    }

    /// Removes the expired holders of the lock `name`. Returns the lock, or `None` if it is free.
    fn held_lock(&mut self, name: &str, now: BootInstant) -> Option<&mut Lock> {
        let lock = self.locks.get_mut(name)?;
        lock.holders.retain(|holder| holder.expires > now);
        (!lock.holders.is_empty()).then_some(lock)
    }

    /// Makes the claim a holder of all its locks, or resets its ttl if it already holds them.
    fn grant(&mut self, claim: &Claim, request: AcquireRequest, now: BootInstant) -> Acquired {
        self.sweep(now);
        let mut most_holders = 0;
        for key in claim.keys.all() {
            let lock = self.locks.entry(key.name().into()).or_default();
            lock.holders.retain(|other| other.value.token != claim.value.token);
            lock.holders.reserve_exact(usize::from(lock.holders.is_empty()));
            lock.holders.push(LockHolder {
                value: claim.value.clone(),
                expires: now.plus(request.ttl),
            });
            most_holders = most_holders.max(lock.holders.len());
            if !lock.waiting.is_empty() {
                self.leave_queue(key.name(), &claim.value, now);
            }
        }
        let free_permits = match claim.value.mode {
            LockMode::Permits(permits) => permits.saturating_sub(u32::try_from(most_holders).unwrap_or(u32::MAX)),
            LockMode::Exclusive | LockMode::Shared => 0,
        };
        let fences = self.next_fences(now, request.fences());
        Acquired::Granted { fences, free_permits }
    }

    fn leave_queue(&mut self, name: &str, value: &OwnerToken, now: BootInstant) {
        if let Some(lock) = self.locks.get_mut(name)
            && let Some(index) = lock.waiting_index(value)
        {
            lock.waiting.remove(index);
            self.settle(name, now);
        }
    }

    /// Notifies the waiters that can get the lock now. Removes the lock if it is unused.
    fn settle(&mut self, name: &str, now: BootInstant) {
        let Some(lock) = self.locks.get_mut(name) else {
            return;
        };
        lock.remove_expired(now);
        if !lock.is_used(now) {
            return drop(self.locks.remove(name));
        }
        let front = lock
            .waiting
            .iter()
            .take_while(|entry| lock.admits(&entry.value, entry.since));
        let mut tokens: Vec<_> = front.map(|entry| entry.value.token.to_string()).collect();
        if !tokens.is_empty() {
            for sleeper in lock.waiting.iter_mut().filter(|entry| entry.is_asleep(now)) {
                sleeper.valid_until = now.plus(POSITION_TTL);
                tokens.push(sleeper.value.token.to_string());
            }
        }
        tokens.iter().for_each(|token| self.notify(token));
    }

    fn notify(&mut self, name: &str) {
        self.pending.extend(self.topic(name));
    }

    /// Returns the notifier for `name`, or `None` if there are no subscribers.
    fn topic(&self, name: &str) -> Option<Arc<Notifier>> {
        self.topics.get(name).and_then(Weak::upgrade)
    }

    /// Removes expired locks and unused notifiers whenever the table has doubled in size, which
    /// keeps the amortized cost constant.
    fn sweep(&mut self, now: BootInstant) {
        if self.locks.len().max(self.topics.len()) >= self.sweep_at {
            self.locks.retain(|_, lock| lock.is_used(now));
            self.topics.retain(|_, topic| topic.strong_count() > 0);
            self.sweep_at = (self.locks.len().max(self.topics.len()) * 2).max(SWEEP_THRESHOLD);
        }
    }
}

impl Lock {
    fn holders(&self, now: BootInstant) -> impl Iterator<Item = &LockHolder> {
        self.holders.iter().filter(move |holder| holder.expires > now)
    }

    fn holder_index(&self, value: &OwnerToken) -> Option<usize> {
        self.holders.iter().position(|holder| holder.value.token == value.token)
    }

    fn waiting_index(&self, value: &OwnerToken) -> Option<usize> {
        self.waiting.iter().position(|entry| entry.value.token == value.token)
    }

    fn is_used(&self, now: BootInstant) -> bool {
        self.holders(now).next().is_some() || self.waiting.iter().any(|waiting| waiting.valid_until > now)
    }

    fn remove_expired(&mut self, now: BootInstant) {
        self.holders.retain(|holder| holder.expires > now);
        self.waiting.retain(|waiting| waiting.valid_until > now);
    }

    /// Inserts an entry in arrival order, or refreshes it if it is already in the queue.
    fn join(&mut self, entry: WaitEntry) {
        match self.waiting_index(&entry.value) {
            Some(own) => (self.waiting[own].calls, self.waiting[own].valid_until) = (entry.calls, entry.valid_until),
            None => {
                let index = self.waiting.partition_point(|other| other.since <= entry.since);
                self.waiting.insert(index, entry);
            }
        }
    }

    /// Returns true if the claim `value`, which arrived at `since`, may hold the lock now. See
    /// [`Backend::acquire`](crate::backend::Backend::acquire) for the rule.
    fn admits(&self, value: &OwnerToken, since: Arrival) -> bool {
        let shares = |other: &OwnerToken| other.mode.is_compatible(value.mode);
        let is_older = |entry: &&WaitEntry| entry.value.token != value.token && entry.since <= since;
        let older = || self.waiting.iter().take_while(is_older);
        let holders = self.holders.len();
        let still_fits = |(ahead, entry): (usize, &WaitEntry)| holders + ahead + 1 < entry.value.mode.capacity();
        self.holders.iter().all(|holder| shares(&holder.value))
            && older().all(|entry| shares(&entry.value))
            && older().enumerate().all(still_fits)
            && holders + older().count() < value.mode.capacity()
    }

    /// Returns the holder or waiter that blocks the claim `value`, or `None` if the claim can have
    /// this lock. The result's `remaining` is the time until the blocker expires.
    fn refusal(&mut self, value: &OwnerToken, since: Arrival, now: BootInstant) -> Option<StoredLock> {
        self.remove_expired(now);
        if self.holder_index(value).is_some() || self.admits(value, since) {
            return None;
        }
        let Some(oldest) = self.stored(now) else {
            let first = self.waiting.first()?;
            return Some(StoredLock::new(first.value.text(), Some(first.valid_until.since(now))));
        };
        let sharing = self
            .holders
            .iter()
            .filter(|holder| holder.value.mode.is_compatible(value.mode));
        let first_end = sharing.map(|holder| holder.expires.since(now)).min();
        // There may be room as soon as the position of a waiter that is not polled expires.
        let ahead = self.waiting.iter().take_while(|entry| entry.value.token != value.token);
        let first_end = first_end.map(|end| ahead.map(|entry| entry.valid_until.since(now)).fold(end, Duration::min));
        Some(StoredLock {
            remaining: first_end.or(oldest.remaining),
            ..oldest
        })
    }

    fn release(&mut self, value: &OwnerToken, after: AfterRelease, now: BootInstant) -> Released {
        self.remove_expired(now);
        self.waiting.retain(|waiting| waiting.value.token != value.token);
        let Some(index) = self.holder_index(value) else {
            return if self.holders.is_empty() {
                Released::Missing
            } else {
                Released::Taken
            };
        };
        match after {
            AfterRelease::TakenFor(remaining) => self.holders[index].expires = now.plus(remaining),
            AfterRelease::Nothing => drop(self.holders.remove(index)),
        }
        Released::Done
    }

    /// Returns the oldest holder and how long the lock stays held, or `None` if it is free.
    fn stored(&self, now: BootInstant) -> Option<StoredLock> {
        let remaining = self.holders(now).map(|holder| holder.expires.since(now)).max();
        Some(StoredLock::new(self.holders(now).next()?.value.text(), remaining))
    }

    fn held(&self, name: &str, now: BootInstant) -> Option<HeldLock> {
        let valid = self.waiting.iter().filter(|waiting| waiting.valid_until > now);
        let waiting = valid.map(|waiting| WaitingProcess {
            value: waiting.value.text(),
            calls: waiting.calls,
        });
        Some(HeldLock {
            name: name.to_owned(),
            lock: self.stored(now)?,
            holders: u64::try_from(self.holders(now).count()).unwrap_or(u64::MAX),
            waiting: waiting.collect(),
        })
    }
}

#[cfg(test)]
mod tests;
