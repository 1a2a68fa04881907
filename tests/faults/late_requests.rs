//! Requests that reach the server after their caller has released, cancelled or shut down.

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockError, LockGuard, LockManager};
use lock_tests::common::{LONG, ms};
use lock_tests::{
    Backend, Fixture, Proxy, SOON, Server, TIMEOUT, Topology, eventually, on_each_server, spawn, until_renewed, within,
};

use crate::support::{CALL_TIMEOUT, behind_proxy, redis};

/// Holds back the first acquire until its retry has succeeded and `end` has ended that lease. Asserts
/// that the late acquire leaves no lock.
async fn deliver_first_acquire_after(backend: Backend, end: impl AsyncFnOnce(&dyn Server, LockGuard)) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    proxy.hold_back();
    let request = manager.lock("job").ttl(Duration::from_secs(30));
    let acquire = request.renew_every(ms(200)).acquire();
    let guard = within(TIMEOUT, "the second attempt", acquire).await.unwrap();
    assert!(
        proxy.requests_with("lock:job") >= 2,
        "the first attempt was not held back"
    );
    end(&*server, guard).await;
    eventually("the lock is free", SOON, async || !server.is_held("lock:job")).await;
    let before = server.fence_counter();
    proxy.let_through();
    eventually("the late request is applied", TIMEOUT, async || {
        server.fence_counter() != before
    })
    .await;
    eventually("the late lock is released", CALL_TIMEOUT, async || {
        !server.is_held("lock:job")
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn acquire_arriving_after_release_leaves_no_lock(backend: Backend) {
    deliver_first_acquire_after(backend, async |_, guard| guard.release().await.unwrap()).await;
}

#[on_each_server]
#[tokio::test]
async fn acquire_arriving_after_guard_drop_leaves_no_lock(backend: Backend) {
    deliver_first_acquire_after(backend, async |_, guard| drop(guard)).await;
}

#[on_each_server]
#[tokio::test]
async fn acquire_arriving_after_lost_lease_leaves_no_lock(backend: Backend) {
    deliver_first_acquire_after(backend, async |server, guard| {
        server.delete_lock("lock:job");
        within(TIMEOUT, "the loss", guard.lease().lost()).await;
        drop(guard);
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn acquire_arriving_after_cancellation_leaves_no_lock(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    let (connections, before) = (proxy.connections(), server.fence_counter());
    proxy.hold_back();
    let acquire = manager.lock("job").ttl(LONG).acquire();
    tokio::select! {
        _ = acquire => panic!("nothing passes"),
        () = eventually("the request is sent", TIMEOUT, async || proxy.requests_with("lock:job") == 1) => {}
    }
    // The first connection is blocked, so the cleanup needs another one.
    eventually("the cleanup uses another connection", TIMEOUT, async || {
        proxy.connections() > connections && proxy.requests_with("lock:job") >= 2
    })
    .await;
    proxy.let_through();
    eventually("the late request is applied", TIMEOUT, async || {
        server.fence_counter() != before
    })
    .await;
    eventually("the late lock is released", CALL_TIMEOUT, async || {
        !server.is_held("lock:job")
    })
    .await;
}

#[tokio::test]
async fn late_renewal_does_not_shorten_newer_renewal() {
    let test = async |topology| {
        let fixture = Fixture::remote(topology, ms(40)).await;
        let request = fixture.manager().lock("job").ttl(LONG).never_renew();
        let guard = request.acquire().await.unwrap();
        fixture.proxies().iter().for_each(Proxy::hold_back);
        // The proxy holds back the first renewal, so `extend` succeeds only on a new connection.
        eventually("a retry is confirmed", TIMEOUT, async || guard.extend().await.is_ok()).await;
        guard.extend().await.unwrap();
        fixture.proxies().iter().for_each(Proxy::let_through);
        let observer = fixture.builder().connect().await.unwrap();
        for _ in 0..5 {
            let on_server = observer.inspect("job").await.unwrap().unwrap().remaining();
            // Add back the drift allowance of 1 %, which would otherwise hide a shortened ttl.
            let promised = guard.lease().remaining() + LONG / 100;
            assert!(on_server >= promised, "{topology:?}: {on_server:?} < {promised:?}");
        }
    };
    futures_util::future::join_all(Topology::ALL.map(test)).await;
}

/// Shuts the manager down while its acquire waits for a paused server. Returns the server and the
/// result of the acquire.
async fn shut_down_during_acquire(backend: Backend) -> (Box<dyn Server>, Result<(), LockError>) {
    /// Longer than a shutdown without grace waits for bodies, but shorter than it waits for releases.
    const SLOW: Duration = ms(700);
    let (server, proxy, manager) = behind_proxy(backend).await;
    let before = server.fence_counter();
    server.pause();
    let acquire = manager.lock("job").ttl(LONG).acquire();
    let acquiring = spawn(async move { acquire.await.map(drop) });
    eventually("the request is sent", TIMEOUT, async || {
        proxy.requests_with("lock:job") == 1
    })
    .await;
    let mut shutdown = pin!(manager.shutdown(Duration::ZERO));
    let early = tokio::time::timeout(SLOW, shutdown.as_mut()).await;
    server.resume();
    if early.is_err() {
        within(CALL_TIMEOUT, "the shutdown", shutdown).await;
    }
    let acquired = within(CALL_TIMEOUT, "the acquire", acquiring).await.unwrap();
    eventually("the request is applied", TIMEOUT, async || {
        server.fence_counter() != before
    })
    .await;
    (server, acquired)
}

#[on_each_server]
#[tokio::test]
async fn shutdown_during_acquire_returns_shut_down_and_leaves_no_lock(backend: Backend) {
    let (server, acquired) = shut_down_during_acquire(backend).await;
    let error = acquired.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    assert!(matches!(error, LockError::ShutDown { .. }), "{error:?}");
    assert!(!server.is_held("lock:job"), "the lock was leaked");
}

#[on_each_server]
#[tokio::test]
async fn acquire_arriving_during_shutdown_leaves_no_lock(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    proxy.hold_back();
    let guard = within(TIMEOUT, "the second attempt", manager.lock("job").ttl(LONG).acquire())
        .await
        .unwrap();
    guard.release().await.unwrap();
    // Expect two acquires, one release and two cleanups. The second cleanup is sent only after the
    // first has its reply.
    eventually("a cleanup got its reply", TIMEOUT, async || {
        proxy.requests_with("lock:job") >= 5
    })
    .await;
    let before = server.fence_counter();
    let mut shutdown = pin!(manager.shutdown(Duration::ZERO));
    let early = tokio::time::timeout(ms(500), shutdown.as_mut()).await;
    proxy.let_through();
    eventually("the late request is applied", TIMEOUT, async || {
        server.fence_counter() != before
    })
    .await;
    assert!(early.is_err(), "the shutdown did not wait for the late request");
    within(CALL_TIMEOUT, "the shutdown", shutdown).await;
    assert!(!server.is_held("lock:job"));
}

#[tokio::test]
async fn resent_force_release_does_not_affect_next_holder() {
    let (server, proxy, operator) = behind_proxy(Backend::Redis).await;
    let direct = LockManager::connect(server.url()).await.unwrap();
    let first = direct.lock("job").ttl(LONG).acquire().await.unwrap();
    // Loads the scripts of `force_release` into the server.
    let _another = direct.lock("another").ttl(LONG).acquire().await.unwrap();
    assert!(operator.force_release("another").await.unwrap());
    // Only the release request has the lock's value. Drop its reply, and hold back its retry.
    let release = server.holder("lock:job").unwrap();
    proxy.lose_reply_and_freeze(&release);
    let forced = spawn(async move { operator.force_release("job").await });
    let next = direct.lock("job").ttl(LONG).wait(TIMEOUT);
    let next = next.renew_every(ms(100)).acquire().await.unwrap();
    proxy.thaw();
    eventually("the release is sent again", TIMEOUT, async || {
        proxy.requests_with(&release) == 2
    })
    .await;
    match within(CALL_TIMEOUT, "the forced release", forced).await.unwrap() {
        Ok(there_was_one) => assert!(there_was_one),
        Err(error) => assert!(error.is_unavailable(), "{error:?}"),
    }
    proxy.assert_lost_replies(1).await;
    until_renewed(next.lease()).await;
    next.release().await.expect("the next holder still has its lock");
    drop(first);
}

#[on_each_server]
#[tokio::test]
async fn renewal_arriving_after_result_does_not_shorten_hold_at_least(backend: Backend) {
    let (server, proxy, manager) = behind_proxy(backend).await;
    let request = manager.lock("job").ttl(ms(3_000));
    let body = async {
        // This loads the script, so that a late renewal has an effect.
        until_renewed(&lock_runtime::current().unwrap()).await;
        // The next renewal follows the result on its stalled connection.
        tokio::time::sleep(ms(700)).await;
        proxy.hold_back();
        Ok::<_, ()>(())
    };
    request
        .hold_at_least(LONG)
        .fingerprint(())
        .run_once(LONG, body)
        .await
        .unwrap()
        .unwrap();
    // Let the manager repeat its release first.
    tokio::time::sleep(ms(4_000)).await;
    proxy.let_through();
    tokio::time::sleep(ms(500)).await;
    assert!(server.remaining("lock:job").unwrap() > LONG / 2);
}

/// A renewal that arrives after the release of a lock with `hold_at_least` finds such a ttl.
#[tokio::test]
async fn renewal_leaves_longer_ttl_on_redis_alone() {
    let (server, manager) = redis().await;
    let guard = manager.lock("job").ttl(ms(30_000)).acquire().await.unwrap();
    server.cli(&["PEXPIRE", "lock:job", &LONG.as_millis().to_string()]);
    guard.lease().extend().await.unwrap();
    assert!(server.remaining("lock:job").unwrap() > LONG / 2);
}
