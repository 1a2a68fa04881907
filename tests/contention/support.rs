//! Shared helpers: requests, waiters that start in a known order, and a critical section that
//! detects overlapping holders.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use lock_runtime::{Lease, LockError, LockGuard, LockManager, LockRequest};
use lock_tests::{Fixture, SOON, Server, TIMEOUT, each_backend, eventually, spawn, within};
use tokio::task::JoinHandle;

/// A ttl or a wait that outlasts every test.
pub(crate) const LONG: Duration = Duration::from_secs(600);
/// The longest that a dead process in the wait queue delays the waiters behind it.
pub(crate) const DEAD_WAITER_DELAY: Duration = Duration::from_secs(2);

pub(crate) const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// The part of a ttl that a holder gives up to allow for clock drift.
pub(crate) fn drift(ttl: Duration) -> Duration {
    ttl / 100 + ms(2)
}

/// Awaits `future`, which must end within [`SOON`].
pub(crate) async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    within(SOON, what, future).await
}

pub(crate) async fn connect(server: &dyn Server) -> LockManager {
    LockManager::connect(server.url()).await.unwrap()
}

/// Returns another manager for the fixture's locks.
pub(crate) async fn manager(fixture: &Fixture, hand_off: bool) -> LockManager {
    fixture.builder().hand_off(hand_off).connect().await.unwrap()
}

/// Runs `test` on each backend, with a manager that hands leases off and with one that does not.
pub(crate) async fn each_hand_off_setting(test: impl AsyncFn(&Fixture, LockManager)) {
    each_backend(async |fixture| {
        for hand_off in [true, false] {
            println!("hand-off: {hand_off}");
            test(&fixture, manager(&fixture, hand_off).await).await;
        }
    })
    .await;
}

/// Returns a request for the contended lock. It polls less often than [`TIMEOUT`], so only a wake-up
/// can get it the lock in time.
pub(crate) fn request(locks: &LockManager) -> LockRequest {
    polling_request(locks).backoff(Duration::from_secs(50), Duration::from_secs(55))
}

/// Returns a request for the contended lock with the default backoff, which is at most 500 ms.
pub(crate) fn polling_request(locks: &LockManager) -> LockRequest {
    locks.lock("job").ttl(LONG).wait(LONG)
}

/// Acquires the contended lock, which must be free.
pub(crate) async fn hold(locks: &LockManager) -> LockGuard {
    soon("acquiring a free lock", request(locks).acquire()).await.unwrap()
}

/// A waiting call in its own task. Dropping it cancels the call.
pub(crate) struct Waiter(JoinHandle<Result<LockGuard, LockError>>);

impl Future for Waiter {
    type Output = Result<LockGuard, LockError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(context).map(Result::unwrap)
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Polls the call once before spawning it, so waiters queue in the order in which they are started.
pub(crate) fn start_waiter(request: LockRequest) -> Waiter {
    let mut call = request.acquire().boxed();
    assert!(call.as_mut().now_or_never().is_none(), "the call did not wait");
    Waiter(spawn(call))
}

/// Starts waiters in one process. The second starts only when the first is queued, because the first
/// opens the connections and could be overtaken meanwhile.
pub(crate) async fn start_waiters(
    fixture: &Fixture,
    requests: impl IntoIterator<Item = LockRequest>,
) -> VecDeque<Waiter> {
    let mut waiters = VecDeque::new();
    for request in requests {
        waiters.push_back(start_waiter(request));
        if waiters.len() == 1 {
            until_processes_wait(fixture, 1).await;
        }
    }
    waiters
}

/// Awaits a waiter, which must acquire the lock within [`SOON`], and releases its lock.
pub(crate) async fn acquire_and_release(waiter: Waiter) {
    soon("the next waiter", waiter).await.unwrap().release().await.unwrap();
}

/// Waits until the server's wait queue has this many processes.
pub(crate) async fn until_queued(server: &dyn Server, processes: usize) {
    let is_queued = async || server.waiters("lock:job") == processes;
    eventually(&format!("{processes} processes are queued"), TIMEOUT, is_queued).await;
}

/// Like [`until_queued`], on any backend. The lock must be held.
pub(crate) async fn until_processes_wait(fixture: &Fixture, processes: usize) {
    let holder = async || {
        fixture
            .manager()
            .inspect("job")
            .await
            .unwrap()
            .expect("the lock is held")
    };
    let is_queued = async || holder().await.waiting_processes().len() == processes;
    eventually(&format!("{processes} processes are queued"), TIMEOUT, is_queued).await;
}

/// Waits until no lock is held, and nobody waits.
pub(crate) async fn until_cleaned_up(fixture: &Fixture) {
    let is_clean = async || fixture.locks_in_use().await.is_empty();
    eventually("nothing is left", SOON + DEAD_WAITER_DELAY, is_clean).await;
}

/// Records who enters it. Panics if two holders overlap or a fencing token does not increase.
#[derive(Clone, Default)]
pub(crate) struct CriticalSection(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    is_occupied: bool,
    /// The id and the fencing token of each holder.
    entries: Vec<(usize, u64)>,
}

/// Leaves the critical section when it is dropped.
pub(crate) struct Entry(CriticalSection);

impl CriticalSection {
    pub(crate) fn enter(&self, id: usize, lease: &Lease) -> Entry {
        assert!(lease.is_held(), "{id} entered with {lease:?}");
        let (mut state, fence) = (self.0.lock().unwrap(), lease.fence().get());
        let (was_occupied, last) = (state.is_occupied, state.entries.last().map_or(0, |entry| entry.1));
        state.is_occupied = true;
        state.entries.push((id, fence));
        // A panic must not poison the mutex, because other holders need it to leave.
        drop(state);
        assert!(!was_occupied, "{id} overlaps with another holder");
        assert!(last < fence, "fencing token {fence} came after {last}");
        Entry(self.clone())
    }

    /// Returns the holders' ids in the order in which they entered.
    pub(crate) fn entries(&self) -> Vec<usize> {
        self.0.lock().unwrap().entries.iter().map(|entry| entry.0).collect()
    }

    pub(crate) fn first_fence(&self) -> u64 {
        self.0.lock().unwrap().entries[0].1
    }

    /// Returns how often each id below `ids` has entered.
    pub(crate) fn counts(&self, ids: usize) -> Vec<usize> {
        let mut counts = vec![0; ids];
        self.entries().iter().for_each(|id| counts[*id] += 1);
        counts
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.0.0.lock().unwrap().is_occupied = false;
    }
}

/// Asserts that all waiters acquire and release the lock within `bound`, one at a time. A waiter's
/// id in the returned section is its index.
pub(crate) async fn assert_all_acquire(bound: Duration, waiters: Vec<Waiter>) -> CriticalSection {
    let section = CriticalSection::default();
    let tasks = waiters.into_iter().enumerate().map(|(id, waiter)| {
        let section = section.clone();
        spawn(async move {
            let guard = waiter.await.unwrap();
            let entry = section.enter(id, guard.lease());
            tokio::task::yield_now().await;
            drop(entry);
            guard.release().await.unwrap();
        })
    });
    let all = futures_util::future::try_join_all(tasks);
    within(bound, "all waiters acquire the lock", all).await.unwrap();
    section
}

/// Asserts that the waiters acquire the lock in their order.
pub(crate) async fn assert_acquire_in_order(waiters: Vec<Waiter>) {
    let order = assert_all_acquire(TIMEOUT, waiters).await.entries();
    assert!(order.is_sorted(), "{order:?}");
}
