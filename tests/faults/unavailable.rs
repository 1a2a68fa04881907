//! An unresponsive backend causes a timely error, never a conflict.

use lock_runtime::{LockManager, distributed_lock};
use lock_tests::common::{ms, soon};
use lock_tests::{Backend, Proxy, Server, TIMEOUT, eventually, on_each_server, poll_until, within};

use crate::support::{
    CALL_TIMEOUT, Policy, WAIT, assert_unavailable_under_every_policy, connected, impatient, until_subscribed,
};

#[on_each_server]
#[tokio::test]
async fn every_policy_fails_in_time_when_server_is_killed(backend: Backend) {
    let mut server = backend.start();
    let manager = impatient(&server.url()).await;
    server.kill();
    // The second round runs with the broken connections that the first one left.
    for _ in 0..2 {
        assert_unavailable_under_every_policy(&manager).await;
    }
}

#[on_each_server]
#[tokio::test]
async fn every_policy_fails_in_time_when_server_hangs(backend: Backend) {
    let server = backend.start();
    let manager = impatient(&server.url()).await;
    server.pause();
    for _ in 0..2 {
        assert_unavailable_under_every_policy(&manager).await;
    }
}

#[on_each_server]
#[tokio::test]
async fn every_policy_fails_in_time_when_network_freezes(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let manager = impatient(&proxy.url()).await;
    proxy.freeze();
    assert_unavailable_under_every_policy(&manager).await;
}

#[on_each_server]
#[tokio::test]
async fn every_policy_fails_in_time_when_connections_are_refused(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let manager = impatient(&proxy.url()).await;
    proxy.refuse(true);
    proxy.cut();
    assert_unavailable_under_every_policy(&manager).await;
}

#[on_each_server]
#[tokio::test]
async fn inspect_force_release_and_release_return_while_server_hangs(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let guard = manager.lock("held").acquire().await.unwrap();
    server.pause();
    let error = within(CALL_TIMEOUT, "inspect", manager.inspect("job"))
        .await
        .unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    let forced = within(CALL_TIMEOUT, "force_release", manager.force_release("job")).await;
    assert!(forced.unwrap_err().is_unavailable());
    // Only the time limit matters here, because the release continues in the background.
    let _ = within(CALL_TIMEOUT, "release", guard.release()).await;
}

#[on_each_server]
#[tokio::test]
async fn hundred_callers_of_hung_server_fail_in_time(backend: Backend) {
    let (server, manager) = connected(backend).await;
    server.pause();
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..100 {
        let manager = manager.clone();
        calls.spawn(async move {
            let call = manager.lock(format!("job:{number}")).try_acquire();
            within(CALL_TIMEOUT, "one of a hundred", call).await.unwrap_err()
        });
    }
    while let Some(error) = calls.join_next().await {
        assert!(error.unwrap().is_unavailable());
    }
}

#[on_each_server]
#[tokio::test]
async fn shutdown_returns_while_server_hangs(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let _guard = manager.lock("job").acquire().await.unwrap();
    server.pause();
    let grace = ms(100);
    within(grace + CALL_TIMEOUT, "shutdown", manager.shutdown(grace)).await;
}

#[on_each_server]
#[tokio::test]
async fn inspect_and_force_release_report_killed_server(backend: Backend) {
    let mut server = backend.start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    server.kill();
    let error = soon("an error", locks.inspect("job")).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    let error = soon("an error", locks.force_release("job")).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
}

#[on_each_server]
#[tokio::test]
async fn waiter_returns_unavailable_if_server_hangs(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let _held = manager.lock("job").acquire().await.unwrap();
    let another = LockManager::connect(server.url()).await.unwrap();
    let call = another.lock("job").wait(WAIT).acquire();
    let mut call = std::pin::pin!(within(Policy::Retry.time_limit(), "the waiter", call));
    poll_until(&mut call, until_subscribed(&*server, "job")).await;
    server.pause();
    let error = call.await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
}

#[on_each_server]
#[tokio::test]
async fn failed_release_keeps_body_result_and_retries_in_background(backend: Backend) {
    #[distributed_lock(key = "job", ttl = "10m", error = |error| error.to_string(), manager = locks)]
    async fn pause(locks: &LockManager, server: &dyn Server, result: Result<u8, String>) -> Result<u8, String> {
        server.pause();
        result
    }
    for result in [Ok(42), Err("the body failed".to_owned())] {
        let (server, manager) = connected(backend).await;
        let call = pause(&manager, &*server, result.clone());
        assert_eq!(within(CALL_TIMEOUT, "the call", call).await, result);
        server.resume();
        eventually("the lock is free", TIMEOUT, async || !server.is_held("lock:job")).await;
    }
}
