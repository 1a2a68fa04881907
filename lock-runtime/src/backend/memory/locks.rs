//! The in-memory table of locks, with their holders and wait queues.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use uuid::Uuid;

#[cfg(feature = "queue")]
use super::jobs::NamespaceJobs;
use super::origin::Origin;
use crate::backend::notifier::{Notifier, NotifierSubscription};
use crate::backend::{
    AcquireRequest, Acquired, AfterRelease, Claim, Fences, LastSuccess, OwnerToken, Released, Renewed,
};
use crate::background::clock::{BootInstant, Clock};
use crate::fence::Fence;
use crate::holder::{HeldLock, StoredLock, WaitingProcess};
use crate::key::Key;
use crate::mutex::Mutex;
use crate::options::LockMode;

#[derive(Default)]
pub(crate) struct LockTable {
    state: Mutex<LockTableState>,
    /// The last success of each periodic job.
    pub(super) successes: Mutex<HashMap<String, LastSuccess>>,
    #[cfg(feature = "queue")]
    jobs: Mutex<HashMap<String, Arc<NamespaceJobs>>>,
}

#[derive(Default)]
struct LockTableState {
    /// The locks by name, sorted so that `list` can return them in pages. Expired locks may stay
    /// here until the next `sweep`.
    locks: BTreeMap<Box<str>, Lock>,
    /// The notifier for each lock name or job channel. An entry without subscribers stays until the
    /// next `sweep`.
    topics: HashMap<String, Weak<Notifier>>,
    origin: Origin,
    /// The last fencing token issued for any lock.
    last_fence: u64,
    /// The cached results and their expiry times.
    #[cfg(feature = "once")]
    results: HashMap<String, (String, BootInstant)>,
    /// The owner tokens of recently force-released locks, and who released them.
    released_by_force: VecDeque<(Uuid, String)>,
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
    since: BootInstant,
    valid_until: BootInstant,
    /// How many times the lock was granted to a call that started waiting later.
    passes: u32,
}

/// How many times later calls may overtake a waiter for an exclusive lock. If they could never
/// overtake, the queue entry that a cancelled waiter leaves behind would block a free lock.
const MAX_PASSES: u32 = 3;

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

    /// Returns true if there are jobs, including dead letters.
    #[cfg(feature = "queue")]
    pub(super) fn has_jobs(&self) -> bool {
        let jobs = self.jobs.lock();
        jobs.values().any(|jobs| jobs.has_jobs())
    }

    /// Grants all of the claim's locks, unless another claim blocks one of them.
    pub(super) fn acquire(&self, claim: &Claim, request: AcquireRequest, now: BootInstant) -> Acquired {
        let mut state = self.state();
        let since = now.minus(request.waited);
        let refused = |key: &Key| {
            let lock = state.locks.get_mut(key.name());
            lock.is_some_and(|lock| !lock.admits(&claim.value, since, now))
        };
        let refused_index = claim.keys.all().iter().position(refused);
        let refused_by = refused_index.map(|index| &claim.keys.all()[index]);
        // A claim with several keys waits only in the queue of the key that blocks it. An earlier
        // request may have queued it for another key, so remove it from those queues.
        let mut left = Vec::new();
        let others = claim.keys.all().iter().filter(|key| Some(*key) != refused_by);
        for key in others.take_while(|_| request.is_repeated()) {
            if state.leave_queue(key.name(), claim) {
                left.extend(state.topic(key.name()));
            }
        }
        let reply = match refused_index {
            Some(index) => state.refuse(claim, index, request, now),
            None => {
                state.sweep(now);
                for key in claim.keys.all() {
                    let holder = LockHolder {
                        value: claim.value.clone(),
                        expires: now.plus(request.ttl),
                    };
                    state.add_holder(key.name(), holder, since);
                }
                Acquired::Granted {
                    fences: state.next_fences(now, request.fences()),
                    free_permits: state.free_permits(claim),
                }
            }
        };
        drop(state);
        for topic in left {
            topic.notify();
        }
        reply
    }

    pub(super) fn renew(&self, claim: &Claim, ttl: Duration, now: BootInstant) -> Renewed {
        let mut state = self.state();
        let Some(lock) = state.held_lock(claim.name(), now) else {
            return Renewed::Missing;
        };
        let Some(index) = lock.holder_index(&claim.value) else {
            return Renewed::Taken;
        };
        lock.holders[index].expires = now.plus(ttl);
        Renewed::Extended
    }

    pub(super) fn release(&self, claim: &Claim, after: AfterRelease, now: BootInstant) -> Released {
        let mut state = self.state();
        let was_waiting = claim.is_contended && state.leave_queue(claim.name(), claim);
        let lock = state.locks.get_mut(claim.name());
        let (released, is_unused) = lock.map_or((Released::Missing, false), |lock| {
            (lock.release(&claim.value, after, now), !lock.is_used(now))
        });
        if is_unused {
            state.locks.remove(claim.name());
        }
        let is_changed = was_waiting || released == Released::Done;
        let topic = state.topic(claim.name()).filter(|_| is_changed);
        drop(state);
        if let Some(topic) = topic {
            topic.notify();
        }
        released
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
        let mut state = self.state();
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
        if state.locks.get(name).is_some_and(Lock::is_empty) {
            state.locks.remove(name);
        }
        let topic = state.topic(name);
        drop(state);
        if let Some(topic) = topic {
            topic.notify();
        }
        !holders.is_empty()
    }

    pub(super) fn released_by(&self, token: Uuid) -> Option<String> {
        let state = self.state();
        let mut released = state.released_by_force.iter();
        released.find_map(|(of, by)| (*of == token).then(|| by.clone()))
    }

    #[cfg(feature = "once")]
    pub(super) fn store_result(&self, claim: &Claim, result: &str, result_ttl: Duration, now: BootInstant) -> bool {
        let mut state = self.state();
        let lock = state.held_lock(claim.name(), now);
        let holds = lock.is_some_and(|lock| lock.holder_index(&claim.value).is_some());
        if holds {
            state.results.retain(|_, (_, until)| *until > now);
            let stored = (result.to_owned(), now.plus(result_ttl));
            state.results.insert(claim.name().to_owned(), stored);
        }
        holds
    }

    #[cfg(feature = "once")]
    pub(super) fn load_result(&self, name: &str, now: BootInstant) -> Option<String> {
        let state = self.state();
        let (result, _) = state.results.get(name).filter(|(_, until)| *until > now)?;
        Some(result.clone())
    }

    #[cfg(feature = "once")]
    pub(super) fn forget(&self, name: &str, now: BootInstant) -> bool {
        self.state().results.remove(name).is_some_and(|(_, until)| until > now)
    }

    /// Returns this table's time, in milliseconds since 1970.
    pub(super) fn unix_millis(&self) -> u64 {
        self.state().unix_micros(Clock::for_caller().now()) / 1_000
    }

    /// Subscribes to the release of a lock, or to a job channel.
    pub(super) fn subscribe(&self, name: &str) -> NotifierSubscription {
        let mut state = self.state();
        state.sweep(Clock::for_caller().now());
        let topic = state.topic(name).unwrap_or_default();
        state.topics.insert(name.to_owned(), Arc::downgrade(&topic));
        topic.subscribe()
    }

    #[cfg(feature = "queue")]
    pub(super) fn notify(&self, name: &str) {
        let topic = self.state().topic(name);
        if let Some(topic) = topic {
            topic.notify();
        }
    }
}

impl LockTableState {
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

    /// Adds a holder, or replaces the one with the same owner token. `since` is when the new holder
    /// started waiting. The holder overtakes every waiter that has waited at least as long, so
    /// their `passes` are incremented.
    fn add_holder(&mut self, name: &str, holder: LockHolder, since: BootInstant) {
        let Some(lock) = self.locks.get_mut(name) else {
            self.locks.entry(name.into()).or_default().holders = vec![holder];
            return;
        };
        for passed in lock.waiting.iter_mut().filter(|waiting| waiting.since <= since) {
            passed.passes = passed.passes.saturating_add(1);
        }
        lock.holders.retain(|other| other.value.token != holder.value.token);
        lock.holders.push(holder);
    }

    /// Returns how many semaphore permits are still free, or 0 if the claim is not for a semaphore.
    /// With several keys, the key with the fewest free permits counts.
    fn free_permits(&self, claim: &Claim) -> u32 {
        let LockMode::Permits(permits) = claim.value.mode else {
            return 0;
        };
        let locks = claim.keys.all().iter().filter_map(|key| self.locks.get(key.name()));
        let holders = locks.map(|lock| lock.holders.len()).max().unwrap_or(0);
        permits.saturating_sub(u32::try_from(holders).unwrap_or(u32::MAX))
    }

    /// Builds the reply for a claim that cannot get its key at `key_index`. If `request.queue` is
    /// set, also adds the claim to that key's wait queue, or refreshes its entry there.
    fn refuse(&mut self, claim: &Claim, key_index: usize, request: AcquireRequest, now: BootInstant) -> Acquired {
        let name = claim.keys.all()[key_index].name();
        let lock = self.locks.entry(name.into()).or_default();
        let holder = lock.in_the_way_of(&claim.value, key_index, now);
        let Some(queue) = request.queue else {
            return Acquired::Busy(holder);
        };
        let position = WaitEntry {
            value: claim.value.clone(),
            calls: queue.calls,
            since: now.minus(request.waited),
            valid_until: now.plus(queue.position_ttl),
            passes: 0,
        };
        if let Some(index) = lock.waiting_index(&claim.value) {
            let own = &mut lock.waiting[index];
            (own.value, own.calls, own.valid_until) = (position.value, position.calls, position.valid_until);
        } else {
            let earlier = lock.waiting.iter().rposition(|waiting| waiting.since <= position.since);
            lock.waiting.insert(earlier.map_or(0, |index| index + 1), position);
        }
        Acquired::Queued(holder)
    }

    fn leave_queue(&mut self, name: &str, claim: &Claim) -> bool {
        let Some(lock) = self.locks.get_mut(name) else {
            return false;
        };
        let before = lock.waiting.len();
        lock.waiting.retain(|waiting| waiting.value.token != claim.value.token);
        lock.waiting.len() < before
    }

    /// Returns the notifier for `name`, or `None` if there are no subscribers. Release the
    /// table's mutex before calling `notify`, because waking a task runs executor code.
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

    fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.waiting.is_empty()
    }

    fn is_used(&self, now: BootInstant) -> bool {
        self.holders(now).next().is_some() || self.waiting.iter().any(|waiting| waiting.valid_until > now)
    }

    /// Returns true if the claim with the owner token `value` holds the lock or can acquire it now.
    /// `since` is when the claim started waiting.
    fn admits(&mut self, value: &OwnerToken, since: BootInstant, now: BootInstant) -> bool {
        self.holders.retain(|holder| holder.expires > now);
        self.waiting.retain(|waiting| waiting.valid_until > now);
        if self.holder_index(value).is_some() {
            return true;
        }
        let shares = |other: &OwnerToken| other.mode.is_compatible(value.mode);
        if !self.holders.iter().all(|holder| shares(&holder.value)) {
            return false;
        }
        let place = self.waiting_index(value).unwrap_or(self.waiting.len());
        let mut ahead = self.waiting[..place].iter().filter(|waiting| waiting.since <= since);
        if value.mode == LockMode::Exclusive {
            return ahead.all(|waiting| waiting.passes < MAX_PASSES);
        }
        let mut holders = self.holders.len();
        for waiting in ahead {
            if !shares(&waiting.value) || !waiting.value.mode.allows(holders) {
                return false;
            }
            holders += 1;
        }
        value.mode.allows(holders)
    }

    fn release(&mut self, value: &OwnerToken, after: AfterRelease, now: BootInstant) -> Released {
        self.holders.retain(|holder| holder.expires > now);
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
        Some(StoredLock {
            value: self.holders(now).next()?.value.text(),
            remaining: self.holders(now).map(|holder| holder.expires.since(now)).max(),
            key_index: 0,
            tie: None,
        })
    }

    /// Returns the oldest holder, for the reply that refuses the claim `value`. The reply's
    /// `remaining` depends on the claim's mode:
    /// - If the claim can share the lock with the holders, it is the time until the first holder
    ///   expires.
    /// - Otherwise it is the time until the last holder expires.
    fn in_the_way_of(&self, value: &OwnerToken, key_index: usize, now: BootInstant) -> Option<StoredLock> {
        let oldest = self.stored(now)?;
        let holders = self.holders(now);
        let sharing = holders.filter(|holder| holder.value.mode.is_compatible(value.mode));
        let first_end = sharing.map(|holder| holder.expires.since(now)).min();
        Some(StoredLock {
            remaining: first_end.or(oldest.remaining),
            key_index,
            ..oldest
        })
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
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::Key;
    use crate::backend::QueueRequest;

    const TTL: Duration = Duration::from_secs(1);
    const REQUEST: AcquireRequest = AcquireRequest::new(TTL);

    /// A request from a process with `calls` waiting calls.
    fn waiting(calls: u64, fences: u64) -> AcquireRequest {
        let queue = QueueRequest {
            request_number: 1,
            fences,
            calls,
            grant_ttl: TTL,
            position_ttl: TTL,
            latency: Duration::ZERO,
        };
        AcquireRequest {
            queue: Some(queue),
            ..REQUEST
        }
    }

    fn at(millis: u64) -> BootInstant {
        BootInstant::from_nanos(millis * 1_000_000)
    }

    fn claim_of(name: &str, token: u128) -> Claim {
        Claim {
            keys: Key::from(name).into(),
            value: OwnerToken::for_test(token, "owner"),
            is_contended: true,
        }
    }

    fn claim(token: u128) -> Claim {
        claim_of("k", token)
    }

    fn acquire(table: &LockTable, token: u128, now: BootInstant) -> Option<u64> {
        match table.acquire(&claim(token), REQUEST, now) {
            Acquired::Granted { fences, .. } => Some(fences.first.get()),
            Acquired::Busy(_) | Acquired::Queued(_) => None,
        }
    }

    fn release(table: &LockTable, token: u128, now: BootInstant) -> Released {
        table.release(&claim(token), AfterRelease::Nothing, now)
    }

    #[test]
    fn a_second_claim_is_busy_until_the_first_is_released() {
        let table = LockTable::default();
        assert!(acquire(&table, 1, at(0)).is_some());
        let holder = StoredLock {
            value: claim(1).value.text(),
            remaining: Some(TTL),
            key_index: 0,
            tie: None,
        };
        assert_eq!(table.acquire(&claim(2), REQUEST, at(0)), Acquired::Busy(Some(holder)));
        assert_eq!(release(&table, 2, at(0)), Released::Taken);
        assert_eq!(release(&table, 1, at(0)), Released::Done);
        assert_eq!(release(&table, 1, at(0)), Released::Missing);
        assert!(acquire(&table, 2, at(0)).is_some());
    }

    #[test]
    fn fences_grow_also_for_one_claim_and_for_blocks() {
        let table = LockTable::default();
        let first = acquire(&table, 1, at(0)).unwrap();
        assert!(acquire(&table, 1, at(0)).unwrap() > first);
        let Acquired::Granted { fences: block, .. } = table.acquire(&claim(1), waiting(1, 10), at(0)) else {
            panic!("the claim holds the lock");
        };
        assert_eq!(block.count, 10);
        assert!(acquire(&table, 1, at(0)).unwrap() >= block.first.get() + 10);
    }

    #[test]
    fn a_renewal_extends_the_own_lease_and_creates_none() {
        let table = LockTable::default();
        assert_eq!(table.renew(&claim(1), TTL, at(0)), Renewed::Missing);
        acquire(&table, 1, at(0)).unwrap();
        assert_eq!(table.renew(&claim(1), TTL, at(900)), Renewed::Extended);
        assert_eq!(table.renew(&claim(2), TTL, at(900)), Renewed::Taken);
        assert!(table.inspect("k", at(1_899)).is_some());
        assert_eq!(table.renew(&claim(1), TTL, at(1_900)), Renewed::Missing);
        assert!(acquire(&table, 2, at(1_900)).is_some());
    }

    #[test]
    fn a_lock_can_stay_taken_after_its_release() {
        let table = LockTable::default();
        acquire(&table, 1, at(0)).unwrap();
        assert_eq!(
            table.release(&claim(1), AfterRelease::TakenFor(TTL * 3), at(0)),
            Released::Done
        );
        assert_eq!(acquire(&table, 2, at(2_999)), None);
        assert!(acquire(&table, 2, at(3_000)).is_some());
    }

    #[test]
    fn every_subscriber_is_notified_of_a_release() {
        let table = LockTable::default();
        acquire(&table, 1, at(0)).unwrap();
        let mut subscriptions = [table.subscribe("k"), table.subscribe("k"), table.subscribe("other")];
        release(&table, 1, at(0));
        let notified = subscriptions
            .iter_mut()
            .map(|subscription| subscription.changed().now_or_never().is_some());
        assert!(notified.eq([true, true, false]));
        assert!(!table.force_release("k", "an operator", None, at(0)));
        assert!(subscriptions[0].changed().now_or_never().is_some());
    }

    #[test]
    fn processes_that_wait_are_listed_until_they_give_up_or_expire() {
        let table = LockTable::default();
        acquire(&table, 1, at(0)).unwrap();
        let calls = |now| {
            let waiting = table.inspect("k", now).unwrap().waiting;
            waiting.iter().map(|process| process.calls).collect::<Vec<_>>()
        };
        for (token, count) in [(2, 5), (3, 1), (2, 4)] {
            let reply = table.acquire(&claim(token), waiting(count, 1), at(0));
            assert!(matches!(reply, Acquired::Queued(Some(_))));
        }
        assert_eq!(calls(at(0)), [4, 1]);
        assert_eq!(release(&table, 3, at(0)), Released::Taken);
        assert_eq!(calls(at(0)), [4]);
        table.renew(&claim(1), TTL * 3, at(0));
        assert_eq!(calls(at(1_001)), [] as [u64; 0]);
    }

    #[test]
    fn a_waiter_that_leaves_a_free_lock_does_not_cost_the_others_their_positions() {
        let table = LockTable::default();
        acquire(&table, 1, at(0)).unwrap();
        for token in [2, 3] {
            table.acquire(&claim(token), waiting(1, 1), at(0));
        }
        release(&table, 1, at(0));
        assert_eq!(release(&table, 2, at(0)), Released::Missing);
        acquire(&table, 4, at(0)).unwrap();
        assert_eq!(table.inspect("k", at(0)).unwrap().waiting.len(), 1);
    }

    #[test]
    fn pages_of_a_list_have_each_lock_with_the_prefix_once() {
        let table = LockTable::default();
        for number in 0..LOCKS_PER_PAGE * 2 + 1 {
            table.acquire(&claim_of(&format!("a:{number}"), 1), REQUEST, at(0));
        }
        for other in ["a", "a;", "b"] {
            table.acquire(&claim_of(other, 1), REQUEST, at(0));
        }
        let (mut names, mut pages, mut last) = (Vec::new(), 0, None);
        while let Some((page, end)) = table.list(
            "a:",
            last.as_deref().map_or(Bound::Included("a:"), Bound::Excluded),
            at(0),
        ) {
            names.extend(page.into_iter().map(|held| held.name));
            (pages, last) = (pages + 1, Some(end));
        }
        assert!(names.is_sorted() && names.iter().all(|name| name.starts_with("a:")));
        assert_eq!((names.len(), pages), (LOCKS_PER_PAGE * 2 + 1, 3));
    }

    #[test]
    fn expired_locks_and_unused_topics_are_removed() {
        let table = LockTable::default();
        for number in 0..SWEEP_THRESHOLD * 10 {
            let name = number.to_string();
            let now = at(u64::try_from(number).unwrap() * 10);
            table.acquire(&claim_of(&name, 1), REQUEST, now);
            drop(table.subscribe(&name));
        }
        let state = table.state();
        assert!(state.locks.len().max(state.topics.len()) <= SWEEP_THRESHOLD);
    }
}
