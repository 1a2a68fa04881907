//! Shared helpers: managers, assertions about one call, and waits for the state of servers.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use lock_runtime::jobs::JobId;
use lock_runtime::{Lease, LockError, LockGuard, LockManager, LostReason, distributed_lock};
use lock_tests::common::{Count, Gate};
use lock_tests::{
    ClusterGroup, RedisServer, RedlockGroup, SOON, TIMEOUT, eventually, eventually_blocking, spawn, within,
};
use tokio::time::{MissedTickBehavior, interval};

/// The documented limit for a call when the backend does not reply.
pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(5);
/// A ttl or a wait that outlasts every test.
pub(crate) const LONG: Duration = Duration::from_secs(600);

/// Adds the default namespace to `key`.
pub(crate) fn redis_key(key: &str) -> String {
    format!("lock:{key}")
}

/// Returns a manager whose locks never expire during a test.
pub(crate) async fn manager(url: &str, owner: &str) -> LockManager {
    let builder = LockManager::builder().url(url).owner(owner).default_ttl(LONG);
    within(CALL_LIMIT, "connect", builder.connect()).await.unwrap()
}

/// Returns two managers for the same locks, as two processes would have them.
pub(crate) async fn two_managers(url: &str) -> [LockManager; 2] {
    [manager(url, "one").await, manager(url, "two").await]
}

#[distributed_lock(key = "stored", on_conflict = "queue")]
async fn stored_job() -> Result<(), LockError> {
    Ok(())
}

/// Enqueues a job, which no worker runs.
pub(crate) async fn enqueue(manager: &LockManager) -> Result<JobId, LockError> {
    manager.queue().enqueue(stored_job()).await
}

/// The state of [`gated_job`].
#[derive(Clone, Default)]
pub(crate) struct GatedJob {
    pub(crate) gate: Gate,
    pub(crate) runs: Count,
}

/// A job that ends when the test opens its gate.
#[distributed_lock(key = "gated", on_conflict = "queue")]
pub(crate) async fn gated_job(#[state] state: &GatedJob) -> Result<(), LockError> {
    state.runs.add();
    state.gate.pass().await;
    Ok(())
}

/// Starts `call(0)`, `call(1)` and so on, one in each `period`, until `fault` has ended. Returns
/// their outputs when all have ended.
pub(crate) async fn calls_during<F: Future>(
    fault: impl Future,
    period: Duration,
    call: impl Fn(u32) -> F,
) -> Vec<F::Output> {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let numbers = stream::poll_fn(|context| ticks.poll_tick(context).map(Some)).zip(stream::iter(0..u32::MAX));
    let calls = numbers.take_until(fault).map(|(_, number)| call(number));
    calls.buffer_unordered(usize::MAX).collect().await
}

/// Makes a call with `once`, whose body returns `value`.
pub(crate) async fn run_once(manager: &LockManager, key: &str, value: u32) -> Result<u32, LockError> {
    let body = async { Ok::<_, LockError>(value) };
    manager.lock(key).fingerprint(()).run_once(LONG, body).await?
}

/// Asserts that the manager acquires and releases the lock at once.
pub(crate) async fn assert_acquires(manager: &LockManager, key: &str) {
    let guard = within(SOON, key, manager.lock(key).try_acquire()).await.unwrap();
    let guard = guard.unwrap_or_else(|| panic!("{key} is taken"));
    within(SOON, key, guard.release()).await.unwrap();
}

/// Acquires a free lock. Retries while the backend is unavailable, and panics on a conflict.
pub(crate) async fn acquire_when_available(manager: &LockManager, key: &str) -> LockGuard {
    let start = Instant::now();
    loop {
        match within(CALL_LIMIT, key, manager.lock(key).try_acquire()).await {
            Ok(Some(guard)) => return guard,
            Ok(None) => panic!("{key} should be free"),
            Err(error) => assert!(error.is_unavailable(), "{error:?}"),
        }
        assert!(start.elapsed() < TIMEOUT, "{key} was not acquired within {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Asserts that a call fails as unavailable within [`CALL_LIMIT`].
pub(crate) async fn assert_unavailable(manager: &LockManager, key: &str) -> LockError {
    let result = within(CALL_LIMIT, key, manager.lock(key).try_acquire()).await;
    let error = result.expect_err("the backend is unavailable");
    assert!(error.is_unavailable(), "{error:?}");
    error
}

/// Asserts that a call finds the lock held.
pub(crate) async fn assert_conflict(manager: &LockManager, key: &str) {
    let result = within(CALL_LIMIT, key, manager.lock(key).try_acquire()).await;
    assert!(result.unwrap().is_none(), "{key} was granted twice");
}

/// Like [`assert_conflict`], but retries while the backend is unavailable.
pub(crate) async fn assert_conflict_when_available(manager: &LockManager, key: &str) {
    let is_conflict = async || assert_not_granted(manager, key).await;
    eventually("the call conflicts", TIMEOUT, is_conflict).await;
}

/// Asserts that a call conflicts or finds the backend unavailable. Returns true for a conflict.
pub(crate) async fn assert_not_granted(manager: &LockManager, key: &str) -> bool {
    let result = within(CALL_LIMIT, key, manager.lock(key).try_acquire()).await;
    match &result {
        Ok(guard) => assert!(guard.is_none(), "{key} was granted twice"),
        Err(error) => assert!(error.is_unavailable(), "{error:?}"),
    }
    result.is_ok()
}

/// Acquires a lease that is renewed every 100 ms, so that it notices a fault soon.
pub(crate) async fn hold_with_fast_renewal(manager: &LockManager, key: &str) -> LockGuard {
    let request = manager.lock(key).ttl(Duration::from_secs(60));
    let request = request.renew_every(Duration::from_millis(100));
    within(CALL_LIMIT, key, request.acquire()).await.unwrap()
}

/// Asserts that the lease is lost within `bound`, and returns the reason.
pub(crate) async fn assert_lost(guard: &LockGuard, bound: Duration) -> LostReason {
    let reason = within(bound, "the loss", guard.lease().lost()).await;
    assert!(!guard.lease().is_held());
    assert!(guard.lease().ensure_held().unwrap_err().is_lost());
    reason
}

/// Waits until no renewal has been confirmed for `time`.
pub(crate) async fn until_not_renewed_for(lease: &Lease, time: Duration) {
    let (mut last, mut since) = (lease.remaining(), Instant::now());
    eventually("renewals fail", TIMEOUT + time, async || {
        let before = std::mem::replace(&mut last, lease.remaining());
        if last > before {
            since = Instant::now();
        }
        since.elapsed() >= time
    })
    .await;
}

/// Waits until none of the servers has a lock.
pub(crate) async fn until_no_lock_is_left(servers: &[RedisServer]) {
    eventually("no lock is left on any server", TIMEOUT, async || {
        servers.iter().all(|server| lock_keys(server).is_empty())
    })
    .await;
}

/// Returns the server's locks in the default namespace, without the library's own keys.
pub(crate) fn lock_keys(server: &RedisServer) -> Vec<String> {
    let mut keys = server.keys();
    keys.retain(|key| key.starts_with("lock:") && !key.starts_with("lock:distributed-lock:"));
    keys
}

/// Starts a waiter that polls so rarely that only a wake-up can get it the lock in time.
pub(crate) fn start_waiter(manager: &LockManager, key: &str) -> tokio::task::JoinHandle<Result<LockGuard, LockError>> {
    let (min, max) = (Duration::from_secs(50), Duration::from_secs(55));
    let request = manager.lock(key).ttl(LONG).wait(LONG).backoff(min, max);
    spawn(request.acquire())
}

/// Asserts that a release by `holder` wakes a waiter of `other` that has subscribed on `count` servers.
pub(crate) async fn assert_release_wakes(
    [holder, other]: &[LockManager; 2],
    key: &str,
    servers: &[RedisServer],
    count: usize,
) {
    let guard = holder.lock(key).ttl(LONG).acquire().await.unwrap();
    let waiter = start_waiter(other, key);
    until_subscribed(servers, key, count).await;
    guard.release().await.unwrap();
    let guard = within(CALL_LIMIT, "the waiter", waiter).await.unwrap().unwrap();
    guard.release().await.unwrap();
}

/// Acquires and releases the lock `job`, and returns its fencing token.
pub(crate) async fn next_fence(manager: &LockManager) -> u64 {
    let guard = acquire_when_available(manager, "job").await;
    let fence = guard.fence().get();
    guard.release().await.unwrap();
    fence
}

pub(crate) async fn connect_error(url: &str) -> LockError {
    within(CALL_LIMIT, url, LockManager::connect(url)).await.expect_err(url)
}

/// Returns a manager that has opened its connections, and has left no lock on any server.
pub(crate) async fn warm_manager(group: &RedlockGroup) -> LockManager {
    let manager = manager(&group.url(), "one").await;
    let guard = acquire_when_available(&manager, "warm-up").await;
    guard.release().await.unwrap();
    until_no_lock_is_left(&group.members).await;
    manager
}

/// Waits until exactly these servers have the lock `job`. An acquire returns as soon as a majority
/// has voted, so the others may get the key later.
pub(crate) async fn until_lock_is_on(group: &RedlockGroup, servers: &[usize]) {
    let is_there = async || group.with_key("lock:job") == servers;
    eventually(&format!("the lock is on the servers {servers:?}"), TIMEOUT, is_there).await;
}

/// Returns a lock key, without its namespace, that belongs to this node.
pub(crate) fn key_on(cluster: &ClusterGroup, node: usize) -> String {
    cluster.key_on(node, "lock:").replacen("lock:", "", 1)
}

/// Returns how often the servers have run `command`, in total.
pub(crate) fn command_count(servers: &[RedisServer], command: &str) -> usize {
    let count = |server: &RedisServer| -> Option<usize> {
        let stats = server.cli(&["INFO", "commandstats"]);
        let (_, rest) = stats.split_once(&format!("cmdstat_{command}:calls="))?;
        Some(rest.split(',').next().unwrap().parse().unwrap())
    };
    servers.iter().filter_map(count).sum()
}

/// Waits until `count` of the servers have a subscriber or a queued waiter for `key`.
pub(crate) async fn until_subscribed(servers: &[RedisServer], key: &str, count: usize) {
    let channel = format!("lock:distributed-lock:free:{key}");
    eventually("a waiter is in the queue, or has subscribed", TIMEOUT, async || {
        let listens = |server: &&RedisServer| {
            !server.cli(&["PUBSUB", "NUMSUB", &channel]).ends_with("\n0") || server.queue_length(key) > 0
        };
        servers.iter().filter(listens).count() >= count
    })
    .await;
}

/// Starts one cluster node that owns all slots. Like a sharded service, it rejects commands whose
/// keys are in several slots.
pub(crate) fn sharded_server() -> RedisServer {
    let server = RedisServer::start_with(|config| {
        config.cluster_node();
    });
    server.cli(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    eventually_blocking("the node serves all slots", TIMEOUT, || {
        server.cli(&["CLUSTER", "INFO"]).contains("cluster_state:ok")
    });
    let refused = server.try_cli(&["MSET", "a", "1", "b", "2"]).unwrap_err();
    assert!(refused.to_uppercase().contains("CROSSSLOT"), "{refused}");
    server
}
