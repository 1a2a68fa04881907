//! Helpers of this suite: servers, time limits, and an annotated function for each policy.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{Backend, Proxy, RedisServer, Server, TIMEOUT, eventually, within};

/// The documented limit for a call when the server does not reply.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The `wait` of [`retrying`], and the default wait of [`impatient`].
pub(crate) const WAIT: Duration = Duration::from_secs(2);

/// Returns the name of the lock for `key` in the default namespace.
pub(crate) fn full(key: &str) -> String {
    format!("lock:{key}")
}

/// Starts a server and connects a manager to it.
pub(crate) async fn connected(backend: Backend) -> (Box<dyn Server>, LockManager) {
    let server = backend.start();
    let manager = LockManager::connect(&server.url()).await.unwrap();
    (server, manager)
}

/// Like [`connected`], for a test that sends Redis commands.
pub(crate) async fn redis() -> (RedisServer, LockManager) {
    let server = RedisServer::start();
    let manager = LockManager::connect(&server.url()).await.unwrap();
    (server, manager)
}

/// A manager whose calls with [`Policy::Skip`] end after [`WAIT`], not after the default of 10 s.
pub(crate) async fn impatient(url: &str) -> LockManager {
    let builder = LockManager::builder().url(url).default_wait(WAIT);
    builder.connect().await.unwrap()
}

/// Starts a server behind a proxy, and connects a manager through the proxy.
pub(crate) async fn behind_proxy(backend: Backend) -> (Box<dyn Server>, Proxy, LockManager) {
    let server = backend.start();
    let (proxy, manager) = through_proxy(&*server).await;
    (server, proxy, manager)
}

/// Connects a manager to `server` through a new proxy.
pub(crate) async fn through_proxy(server: &dyn Server) -> (Proxy, LockManager) {
    let proxy = Proxy::to(server);
    let manager = LockManager::builder()
        .url(proxy.url())
        .owner("ours")
        .connect()
        .await
        .unwrap();
    // Loads the scripts and opens the connections, so that a fault hits the intended request.
    // `run` would return before its release is answered.
    let guard = manager.lock("warm-up").acquire().await.unwrap();
    guard.release().await.unwrap();
    (proxy, manager)
}

/// Asserts that `manager` can acquire and release a lock.
pub(crate) async fn works(manager: &LockManager) {
    let guard = within(CALL_TIMEOUT, "acquire", manager.lock("job").try_acquire()).await;
    guard.unwrap().expect("the lock is free").release().await.unwrap();
}

/// Waits until a waiter for `key` is queued and has subscribed, which it does on another connection.
pub(crate) async fn until_subscribed(server: &dyn Server, key: &str) {
    eventually("a waiter is queued", TIMEOUT, async || server.waiters(&full(key)) == 1).await;
    eventually("the waiter has subscribed", TIMEOUT, async || {
        server.subscriptions() > 0
    })
    .await;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    Fail,
    Skip,
    Retry,
}

impl Policy {
    pub(crate) const ALL: [Policy; 3] = [Policy::Fail, Policy::Skip, Policy::Retry];

    /// The time limit for a call of an [`impatient`] manager when the server does not reply.
    pub(crate) fn time_limit(self) -> Duration {
        match self {
            Policy::Fail => CALL_TIMEOUT,
            Policy::Skip | Policy::Retry => WAIT + Duration::from_secs(1),
        }
    }

    /// Calls an annotated function with this policy; each has a key of its own.
    pub(crate) async fn call(self, locks: &LockManager, runs: &AtomicUsize) -> Result<(), LockError> {
        match self {
            Policy::Fail => failing(locks, runs).await,
            Policy::Skip => skipping(locks, runs).await,
            Policy::Retry => retrying(locks, runs).await,
        }
    }

    /// The key of [`Policy::call`].
    pub(crate) fn key(self) -> &'static str {
        match self {
            Policy::Fail => "failing",
            Policy::Skip => "skipping",
            Policy::Retry => "retrying",
        }
    }
}

#[distributed_lock(key = "failing", manager = locks, ttl = "10m")]
async fn failing(locks: &LockManager, runs: &AtomicUsize) -> Result<(), LockError> {
    runs.fetch_add(1, Ordering::SeqCst);
    Ok(())
}

#[distributed_lock(key = "skipping", manager = locks, ttl = "10m", on_conflict = "skip")]
async fn skipping(locks: &LockManager, runs: &AtomicUsize) -> Result<(), LockError> {
    runs.fetch_add(1, Ordering::SeqCst);
    Ok(())
}

#[distributed_lock(key = "retrying", manager = locks, ttl = "10m", on_conflict = "retry", wait = "2s")]
async fn retrying(locks: &LockManager, runs: &AtomicUsize) -> Result<(), LockError> {
    runs.fetch_add(1, Ordering::SeqCst);
    Ok(())
}

/// Calls an [`impatient`] manager under all policies concurrently. Each call must fail as
/// unavailable within its time limit, without running its body.
pub(crate) async fn assert_unavailable_under_every_policy(manager: &LockManager) {
    let call = async |policy: Policy| {
        let runs = AtomicUsize::new(0);
        let what = format!("{policy:?}");
        let result = within(policy.time_limit(), &what, policy.call(manager, &runs)).await;
        let error = result.expect_err("the server is unavailable");
        assert!(error.is_unavailable(), "{policy:?}: {error:?}");
        assert!(!error.is_conflict() && !error.is_lost(), "{policy:?}: {error:?}");
        assert_eq!(error.key().map(ToString::to_string).as_deref(), Some(policy.key()));
        assert!(matches!(error, LockError::Unavailable { .. }), "{policy:?}: {error:?}");
        assert!(error.to_string().contains(policy.key()), "{policy:?}: {error}");
        assert_eq!(runs.load(Ordering::SeqCst), 0, "{policy:?}: the body ran");
    };
    let [fail, skip, retry] = Policy::ALL;
    tokio::join!(call(fail), call(skip), call(retry));
}

/// Increments the counter when it is dropped.
pub(crate) struct CountOnDrop<'a>(pub(crate) &'a AtomicUsize);

impl Drop for CountOnDrop<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}
