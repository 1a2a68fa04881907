//! Shared helpers: time limits, waiters in a known order, and a critical section that detects
//! overlaps.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use lock_runtime::{Lease, LockError, LockGuard, LockManager, LockRequest};
use lock_tests::{Fixture, RedisServer, SOON, TIMEOUT, eventually, spawn, within};
use tokio::task::JoinHandle;

/// A ttl that no test lives to see.
pub(crate) const LONG: Duration = Duration::from_secs(600);
/// What the line costs at most when a claim in it is dead.
pub(crate) const DEAD_WAITER_DELAY: Duration = Duration::from_secs(2);

pub(crate) const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// What is taken off a ttl for clocks that differ.
pub(crate) fn drift(ttl: Duration) -> Duration {
    ttl / 100 + ms(2)
}

/// As [`within`], [`SOON`].
pub(crate) async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    within(SOON, what, future).await
}

/// The lock that all want, with a long ttl and a long wait, and re-checks so far apart that only a
/// wake-up can be the reason of being on time.
pub(crate) fn request(locks: &LockManager) -> LockRequest {
    let request = locks.lock("job").ttl(LONG).wait(LONG);
    request.backoff(Duration::from_secs(50), Duration::from_secs(55))
}

/// As [`request`], with the re-checks that are the default: half a second apart at most.
pub(crate) fn polling_request(locks: &LockManager) -> LockRequest {
    locks.lock("job").ttl(LONG).wait(LONG)
}

/// Takes it, which is free.
pub(crate) async fn hold(locks: &LockManager) -> LockGuard {
    soon("a free lock is taken", request(locks).acquire()).await.unwrap()
}

/// A call in a task of its own, which is gone when this is dropped.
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

/// A call that has asked, and was not answered yet. Those who are made one after the other have
/// asked in that order.
pub(crate) fn start_waiter(request: LockRequest) -> Waiter {
    let mut call = request.acquire().boxed();
    assert!(call.as_mut().now_or_never().is_none(), "the lock is held");
    Waiter(spawn(call))
}

/// Waits until so many processes are in the queue for the job.
pub(crate) async fn until_queued(server: &RedisServer, processes: usize) {
    eventually(
        &format!("{processes} processes are in the queue"),
        TIMEOUT,
        async || server.queue_length("job") == processes,
    )
    .await;
}

/// Waits until calls wait: on Redis, until so many processes are in the queue for them.
pub(crate) async fn until_processes_wait(fixture: &Fixture, processes: usize) {
    if let Some(server) = fixture.server() {
        until_queued(server, processes).await;
    }
}

/// Calls of one process that came one after the other. The first is in the queue when the second
/// comes: a process opens its connections with its first call, and that may be overtaken.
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

/// A manager on the same locks that hands leases on, or does not.
pub(crate) async fn manager(fixture: &Fixture, hand_off: bool) -> LockManager {
    fixture.builder().hand_off(hand_off).connect().await.unwrap()
}

/// Uses the lock once and says which keys that leaves: the fencing counter.
pub(crate) async fn helper_keys(server: &RedisServer, locks: &LockManager) -> Vec<String> {
    hold(locks).await.release().await.unwrap();
    let keys = server.keys();
    assert!(keys.len() <= 1, "{keys:?}");
    keys
}

/// Waits until nothing but these keys is left.
pub(crate) async fn until_only(server: &RedisServer, helpers: &[String]) {
    let mut keys = Vec::new();
    let start = Instant::now();
    while start.elapsed() < SOON + DEAD_WAITER_DELAY {
        keys = server.keys();
        if keys == helpers {
            return;
        }
        tokio::time::sleep(ms(5)).await;
    }
    panic!("this is left behind: {keys:?}");
}

/// A room that only one may be in; writes down who came, and with which fencing token.
#[derive(Clone, Default)]
pub(crate) struct CriticalSection(Arc<Inside>);

#[derive(Default)]
struct Inside {
    somebody: AtomicBool,
    first_fence: AtomicU64,
    last_fence: AtomicU64,
    entries: Mutex<Vec<usize>>,
}

/// Somebody in the room; leaves when dropped.
pub(crate) struct Entry(CriticalSection);

impl CriticalSection {
    pub(crate) fn enter(&self, id: usize, lease: &Lease) -> Entry {
        assert!(lease.is_held(), "{id} was let in with {lease:?}");
        assert!(!self.0.somebody.swap(true, Ordering::SeqCst), "{id} is not alone");
        let entry = Entry(self.clone());
        let fence = lease.fence().get();
        let last = self.0.last_fence.swap(fence, Ordering::SeqCst);
        assert!(last < fence, "fence {fence} came after {last}");
        if last == 0 {
            self.0.first_fence.store(fence, Ordering::SeqCst);
        }
        self.0.entries.lock().unwrap().push(id);
        entry
    }

    /// Who came, in order.
    pub(crate) fn entries(&self) -> Vec<usize> {
        self.0.entries.lock().unwrap().clone()
    }

    /// The first fencing token with which somebody came.
    pub(crate) fn first_fence(&self) -> u64 {
        self.0.first_fence.load(Ordering::SeqCst)
    }

    /// The last fencing token with which somebody came.
    pub(crate) fn fence(&self) -> u64 {
        self.0.last_fence.load(Ordering::SeqCst)
    }

    /// How often each of so many came.
    pub(crate) fn counts(&self, visitors: usize) -> Vec<usize> {
        let mut counts = vec![0; visitors];
        self.entries().iter().for_each(|id| counts[*id] += 1);
        counts
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.0.0.somebody.store(false, Ordering::SeqCst);
    }
}

/// Lets the waiters continue, each into the room when it has the lock, and out immediately; gives
/// the order in which they came.
pub(crate) async fn served(waiters: Vec<Waiter>, section: &CriticalSection) -> Vec<usize> {
    let before = section.entries().len();
    let calls: Vec<_> = waiters
        .into_iter()
        .enumerate()
        .map(|(id, call)| {
            let section = section.clone();
            spawn(async move {
                let guard = call.await.unwrap();
                let entry = section.enter(id, guard.lease());
                tokio::task::yield_now().await;
                drop(entry);
                guard.release().await.unwrap();
            })
        })
        .collect();
    for (id, call) in calls.into_iter().enumerate() {
        within(TIMEOUT, &format!("{id} gets its turn"), call).await.unwrap();
    }
    section.entries().split_off(before)
}

/// As [`served`], where the order is not what it is about: who was served, sorted.
pub(crate) async fn all_served(waiters: Vec<Waiter>, section: &CriticalSection) -> Vec<usize> {
    let mut id = served(waiters, section).await;
    id.sort_unstable();
    id
}

/// The median of some times.
pub(crate) fn median(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values[values.len() / 2]
}
