//! A `LockStore` in memory, which can be slow, fail, or have a bug.

use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use lock_runtime::store::{LockRecord, LockStore, Ownership, Page, StoreError};
use lock_runtime::{Fence, LockManager};
use tokio::runtime::Handle;
use tokio::time::sleep;

pub(crate) const MIN_TTL: Duration = ms(15_000);

pub(crate) const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(crate) async fn manager(store: &(impl LockStore + Clone)) -> LockManager {
    let builder = LockManager::builder().store(store.clone()).namespace("");
    builder.owner("web-1").connect().await.unwrap()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Method {
    Acquire,
    Renew,
    Release,
    Inspect,
    Get,
    Set,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Fails,
    Refuses,
    Hangs,
    Panics,
    Blocks(Duration),
    IsSlow(Duration),
    FailsAfterApplying,
    HangsAfterApplying,
    /// The request fails at once, but still takes effect after this time.
    ArrivesLate(Duration),
}

/// A way to break the rules of `LockStore`, or a permitted quirk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quirk {
    ReleaseIgnoresToken,
    RenewIgnoresToken,
    RenewRevives,
    RenewDoesNothing,
    RenewOnlyExtends,
    RenewOnlyShortens,
    RenewStartsTtlBeforeWrite,
    KeepsNoTtlAfterRelease,
    HasMinTtl,
    RenewTakesExpired,
    RenewIsNotAtomic,
    ReleaseIsNotAtomic,
    DrawsFenceFirst,
    NeverExpires,
    IgnoresTtl,
    RoundsTtlDown,
    RoundsClockDown,
    RoundsTtlUp,
    AcquireIsNotAtomic,
    TakeoverIsNotAtomic,
    RefusesRepeatedAcquire,
    RefusalExtends,
    FencesRestart,
    FencesPerKey,
    IgnoresCase,
    InspectsExpired,
    ReleasedReturnsAtOnce,
    ReleasedMissesFreeLock,
    SetIgnoresOldValue,
    SetIsNotAtomic,
    CutsValues,
    ReleaseDeletesValue,
    KeepsValues,
    ListSkipsAtCursor,
    HasLocalTime,
}

#[derive(Default)]
pub(crate) struct State {
    locks: HashMap<String, (String, Fence, Instant)>,
    values: HashMap<String, (String, Instant)>,
    /// How far the clock of `now` is ahead.
    pub(crate) clock_offset: Duration,
    counters: HashMap<String, u64>,
    /// The ttl of each key's last grant.
    ttls: HashMap<String, Duration>,
    quirk: Option<Quirk>,
    /// The round-trip time. A request takes effect after half of it.
    pub(crate) rtt: Duration,
    /// Each fault, with the number of requests that it still affects.
    faults: HashMap<Method, (Fault, usize)>,
    /// A fault that begins with the next grant.
    pub(crate) fault_after_grant: Option<(Method, Fault)>,
    /// Faults affect only the keys with this prefix, if it is set.
    pub(crate) faulty_key: Option<&'static str>,
    /// The runtime of the last request.
    pub(crate) runtime: Option<Handle>,
    /// Each request's method and token, in the order in which they were sent.
    pub(crate) requests: Vec<(Method, String)>,
}

/// A store with only the three required methods.
#[derive(Clone, Default)]
pub(crate) struct TestStore(Arc<Mutex<State>>);

/// A store that also has the optional methods.
#[derive(Clone, Default)]
pub(crate) struct FullStore(pub(crate) TestStore);

impl TestStore {
    pub(crate) fn with_rtt(rtt: Duration) -> Self {
        let store = Self::default();
        store.state().rtt = rtt;
        store
    }

    pub(crate) fn with_quirk(quirk: Quirk) -> Self {
        let store = Self::default();
        store.state().quirk = Some(quirk);
        store
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub(crate) fn inject(&self, method: Method, fault: Fault, times: usize) {
        self.state().faults.insert(method, (fault, times));
    }

    pub(crate) fn break_down(&self, fault: Fault) {
        for method in [Method::Acquire, Method::Renew, Method::Release] {
            self.inject(method, fault, usize::MAX);
        }
    }

    pub(crate) fn is_last_clone(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    pub(crate) fn recover(&self) {
        self.state().faults.clear();
    }

    pub(crate) fn count(&self, method: Method) -> usize {
        self.state()
            .requests
            .iter()
            .filter(|request| request.0 == method)
            .count()
    }

    /// Returns how long `key` stays held.
    pub(crate) fn remaining(&self, key: &str) -> Option<Duration> {
        self.state()
            .holder(key)
            .map(|(.., expiry)| expiry.saturating_duration_since(Instant::now()))
    }

    pub(crate) fn clear(&self) {
        self.state().locks.clear();
    }

    pub(crate) fn delete(&self, key: &str) {
        self.state().locks.remove(key);
    }

    pub(crate) fn assert_no_acquire_after_release(&self) {
        let mut released = HashSet::new();
        for (method, token) in &self.state().requests {
            assert!(*method != Method::Acquire || !released.contains(token), "{token}");
            if *method == Method::Release {
                released.insert(token.clone());
            }
        }
    }

    fn has(&self, quirk: Quirk) -> bool {
        self.state().has(quirk)
    }

    async fn request<T>(
        &self,
        (method, key, token): (Method, &str, &str),
        apply: impl FnOnce(&mut State, &str, &str) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let (fault, rtt) = self.state().begin(method, key, token);
        let key = if self.has(Quirk::IgnoresCase) {
            key.to_lowercase()
        } else {
            key.to_owned()
        };
        let failure = || StoreError::new("the connection was reset");
        let half_trip = async || {
            if !rtt.is_zero() {
                sleep(rtt / 2).await;
            }
        };
        half_trip().await;
        match fault {
            Some(Fault::Fails) => return Err(failure()),
            Some(Fault::Refuses) => return Err(StoreError::permanent("permission denied")),
            Some(Fault::Hangs) => pending().await,
            Some(Fault::Panics) => panic!("a bug in the store"),
            Some(Fault::Blocks(time)) => std::thread::sleep(time),
            Some(Fault::IsSlow(time)) => sleep(time).await,
            Some(Fault::ArrivesLate(time)) => {
                let (store, token) = (self.clone(), token.to_owned());
                tokio::spawn(async move {
                    sleep(time).await;
                    apply(&mut store.state(), &key, &token);
                });
                return Err(failure());
            }
            Some(Fault::FailsAfterApplying | Fault::HangsAfterApplying) | None => {}
        }
        let output = apply(&mut self.state(), &key, token);
        half_trip().await;
        match fault {
            Some(Fault::FailsAfterApplying) => Err(failure()),
            Some(Fault::HangsAfterApplying) => pending().await,
            _ => Ok(output),
        }
    }
}

impl State {
    /// Whether a lock was granted, and all locks have been released. Expiry does not count as a release.
    pub(crate) fn has_granted_and_deleted_all(&self) -> bool {
        !self.counters.is_empty() && self.locks.is_empty()
    }

    fn has(&self, quirk: Quirk) -> bool {
        self.quirk == Some(quirk)
    }

    fn begin(&mut self, method: Method, key: &str, token: &str) -> (Option<Fault>, Duration) {
        self.runtime = Some(Handle::current());
        self.requests.push((method, token.to_owned()));
        let is_affected = self.faulty_key.is_none_or(|faulty| key.starts_with(faulty));
        let fault = self
            .faults
            .get_mut(&method)
            .filter(|(_, times)| is_affected && *times > 0);
        let fault = fault.map(|(fault, times)| {
            *times -= 1;
            *fault
        });
        (fault, self.rtt)
    }

    fn holder(&self, key: &str) -> Option<&(String, Fence, Instant)> {
        let lock = self.locks.get(key);
        lock.filter(|(.., expiry)| self.has(Quirk::NeverExpires) || Instant::now() < *expiry)
    }

    fn value(&self, key: &str) -> Option<String> {
        let (text, expiry) = self.values.get(key)?;
        (self.has(Quirk::KeepsValues) || Instant::now() < *expiry).then(|| text.clone())
    }

    fn ownership(&self, key: &str, token: &str) -> Ownership {
        match self.holder(key) {
            Some((holder, ..)) if holder == token => Ownership::Held,
            Some(_) => Ownership::Taken,
            None => Ownership::Missing,
        }
    }

    fn expiry(&self, ttl: Duration) -> Instant {
        let whole_seconds = Duration::from_secs(ttl.as_millis().div_ceil(1_000).try_into().unwrap());
        let fraction = std::time::UNIX_EPOCH.elapsed().unwrap().subsec_millis();
        match self.quirk {
            Some(Quirk::RoundsTtlDown) => Instant::now() + Duration::from_secs(ttl.as_secs()),
            Some(Quirk::HasMinTtl) => Instant::now() + ttl.max(MIN_TTL),
            Some(Quirk::IgnoresTtl) => Instant::now() + ms(5_000),
            Some(Quirk::RoundsTtlUp) => Instant::now() + whole_seconds,
            Some(Quirk::RoundsClockDown) => Instant::now() + whole_seconds - ms(fraction.into()),
            _ => Instant::now() + ttl,
        }
    }

    fn grant(&mut self, key: &str, token: &str, ttl: Duration) -> Fence {
        self.faults.extend(
            self.fault_after_grant
                .take()
                .map(|(method, fault)| (method, (fault, usize::MAX))),
        );
        let is_per_key = self.has(Quirk::FencesRestart) || self.has(Quirk::FencesPerKey);
        let counter = self
            .counters
            .entry(if is_per_key { key } else { "" }.to_owned())
            .or_default();
        *counter += 1;
        let fence = Fence::new(*counter);
        let is_reused = self.ttls.insert(key.to_owned(), ttl).is_some() && !self.locks.contains_key(key);
        let ttl = if is_reused && self.has(Quirk::KeepsNoTtlAfterRelease) {
            ms(600_000)
        } else {
            ttl
        };
        self.locks
            .insert(key.to_owned(), (token.to_owned(), fence, self.expiry(ttl)));
        fence
    }
}

impl LockStore for TestStore {
    async fn try_acquire(&self, key: &str, token: &str, ttl: Duration) -> Result<Option<Fence>, StoreError> {
        if self.has(Quirk::DrawsFenceFirst) {
            let fence = self.state().grant("counter", token, ttl);
            sleep(ms(fastrand::u64(..10))).await;
            let mut state = self.state();
            let is_free = state.ownership(key, token) != Ownership::Taken;
            return Ok(is_free.then(|| state.grant(key, token, ttl)).map(|_| fence));
        }
        let is_takeover = self.has(Quirk::TakeoverIsNotAtomic) && self.state().locks.contains_key(key);
        if (is_takeover || self.has(Quirk::AcquireIsNotAtomic)) && self.remaining(key).is_none() {
            tokio::task::yield_now().await;
            return Ok(Some(self.state().grant(key, token, ttl)));
        }
        self.request((Method::Acquire, key, token), move |state, key, token| {
            match state.ownership(key, token) {
                Ownership::Missing => Some(state.grant(key, token, ttl)),
                // As the trait allows, a repeated acquire does not extend the lock.
                Ownership::Held => Some(state.locks[key].1).filter(|_| !state.has(Quirk::RefusesRepeatedAcquire)),
                Ownership::Taken => {
                    if state.has(Quirk::RefusalExtends) {
                        state.locks.get_mut(key).unwrap().2 = state.expiry(ttl);
                    }
                    None
                }
            }
        })
        .await
    }

    async fn renew(&self, key: &str, token: &str, ttl: Duration) -> Result<Ownership, StoreError> {
        if self.has(Quirk::RenewIsNotAtomic) && self.state().ownership(key, token) == Ownership::Held {
            sleep(ms(5)).await;
            let expiry = Instant::now() + ttl;
            self.state()
                .locks
                .entry(key.to_owned())
                .and_modify(|lock| lock.2 = expiry);
            return Ok(Ownership::Held);
        }
        let early = self.has(Quirk::RenewStartsTtlBeforeWrite).then(|| Instant::now() + ttl);
        self.request((Method::Renew, key, token), move |state, key, token| {
            let (ownership, expiry) = (state.ownership(key, token), early.unwrap_or(state.expiry(ttl)));
            match (ownership, state.quirk) {
                (Ownership::Held, Some(Quirk::RenewDoesNothing)) => {}
                (Ownership::Held, Some(Quirk::RenewOnlyExtends)) if state.locks[key].2 > expiry => {}
                (Ownership::Held, Some(Quirk::RenewOnlyShortens)) if ttl > state.ttls[key] => {
                    state.locks.get_mut(key).unwrap().2 = state.expiry(state.ttls[key]);
                }
                (Ownership::Held, _) | (Ownership::Taken, Some(Quirk::RenewIgnoresToken)) => {
                    state.locks.get_mut(key).unwrap().2 = expiry;
                    return Ownership::Held;
                }
                (Ownership::Missing, Some(Quirk::RenewRevives)) => drop(state.grant(key, token, ttl)),
                (Ownership::Missing, Some(Quirk::RenewTakesExpired)) if state.locks.contains_key(key) => {
                    state.grant(key, token, ttl);
                    return Ownership::Held;
                }
                (Ownership::Missing | Ownership::Taken, _) => {}
            }
            ownership
        })
        .await
    }

    async fn release(&self, key: &str, token: &str) -> Result<Ownership, StoreError> {
        if self.has(Quirk::ReleaseIsNotAtomic) && self.state().ownership(key, token) == Ownership::Held {
            sleep(ms(fastrand::u64(..5))).await;
            self.delete(key);
            return Ok(Ownership::Held);
        }
        self.request((Method::Release, key, token), |state, key, token| {
            let ownership = state.ownership(key, token);
            if ownership == Ownership::Held || state.has(Quirk::ReleaseIgnoresToken) {
                state.locks.remove(key);
                state
                    .counters
                    .retain(|name, _| name != key || state.quirk != Some(Quirk::FencesRestart));
            }
            ownership
        })
        .await
    }
}

impl LockStore for FullStore {
    async fn try_acquire(&self, key: &str, token: &str, ttl: Duration) -> Result<Option<Fence>, StoreError> {
        self.0.try_acquire(key, token, ttl).await
    }

    async fn renew(&self, key: &str, token: &str, ttl: Duration) -> Result<Ownership, StoreError> {
        self.0.renew(key, token, ttl).await
    }

    async fn release(&self, key: &str, token: &str) -> Result<Ownership, StoreError> {
        if self.0.has(Quirk::ReleaseDeletesValue) {
            self.0.state().values.remove(key);
        }
        self.0.release(key, token).await
    }

    async fn inspect(&self, key: &str) -> Result<Option<LockRecord>, StoreError> {
        if self.0.state().faults.contains_key(&Method::Inspect) {
            self.0.request((Method::Inspect, key, ""), |_, _, _| ()).await?;
        }
        let state = self.0.state();
        let lock = if state.has(Quirk::InspectsExpired) {
            state.locks.get(key)
        } else {
            state.holder(key)
        };
        Ok(lock.map(|(token, _, expiry)| LockRecord::new(token, expiry.saturating_duration_since(Instant::now()))))
    }

    async fn released(&self, key: &str) -> Result<(), StoreError> {
        let is_stored = || self.0.state().locks.contains_key(key);
        if self.0.has(Quirk::ReleasedMissesFreeLock) && !is_stored() {
            return pending().await;
        }
        while is_stored() && !self.0.has(Quirk::ReleasedReturnsAtOnce) {
            sleep(ms(2)).await;
        }
        Ok(())
    }

    async fn get(&self, key: &str) -> Result<Option<String>, StoreError> {
        self.0
            .request((Method::Get, key, ""), |state, key, _| state.value(key))
            .await
    }

    async fn compare_and_set(
        &self,
        key: &str,
        old: Option<&str>,
        new: Option<(&str, Duration)>,
    ) -> Result<bool, StoreError> {
        let length = if self.0.has(Quirk::CutsValues) {
            65_535
        } else {
            usize::MAX
        };
        let (old, new) = (
            old.map(str::to_owned),
            new.map(|(text, ttl)| (text.chars().take(length).collect(), ttl)),
        );
        let matched_early = self.0.has(Quirk::SetIsNotAtomic) && self.0.state().value(key) == old;
        let set = move |state: &mut State, key: &str, _: &str| {
            if state.value(key) != old && !matched_early && !state.has(Quirk::SetIgnoresOldValue) {
                return false;
            }
            match new {
                Some((text, ttl)) => state.values.insert(key.to_owned(), (text, state.expiry(ttl))),
                None => state.values.remove(key),
            };
            true
        };
        self.0.request((Method::Set, key, ""), set).await
    }

    async fn now(&self) -> Result<SystemTime, StoreError> {
        let zone = ms(3_600_000) * u32::from(self.0.has(Quirk::HasLocalTime));
        Ok(SystemTime::now() + zone + self.0.state().clock_offset)
    }

    async fn list(&self, prefix: &str, cursor: Option<&str>) -> Result<Page, StoreError> {
        let is_wanted = |key: &&String| key.starts_with(prefix) && Some(key.as_str()) >= cursor;
        let mut keys: Vec<_> = self.0.state().locks.keys().filter(is_wanted).cloned().collect();
        keys.sort();
        let next = keys
            .get(100 + usize::from(self.0.has(Quirk::ListSkipsAtCursor)))
            .cloned();
        let mut locks = Vec::new();
        for key in keys.into_iter().take(100) {
            locks.extend(self.inspect(&key).await?.map(|record| (key, record)));
        }
        Ok(Page::new(locks, next))
    }

    fn orders_fences_across_keys(&self) -> bool {
        true
    }
}
