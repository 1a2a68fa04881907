//! Calls work again after a lost connection or a server restart.

use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockGuard, LockManager};
use lock_tests::common::{LONG, ms, soon};
use lock_tests::{
    Backend, Proxy, RedisServer, SOON, TIMEOUT, eventually, on_each_server, spawn, until_renewed, within,
};

use crate::support::{CALL_TIMEOUT, connected, redis, until_subscribed};

async fn works_at_once(manager: &LockManager) {
    let guard = within(SOON, "acquire", manager.lock("job").try_acquire()).await;
    guard.unwrap().expect("the lock is free").release().await.unwrap();
}

#[on_each_server]
#[tokio::test]
async fn first_call_after_dropped_connection_succeeds(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let manager = LockManager::connect(&proxy.url()).await.unwrap();
    for _ in 0..10 {
        works_at_once(&manager).await;
        proxy.cut();
    }
    assert!(proxy.connections() >= 10, "{} connections", proxy.connections());
}

#[on_each_server]
#[tokio::test]
async fn first_call_after_killed_sessions_succeeds(backend: Backend) {
    let (server, manager) = connected(backend).await;
    for _ in 0..10 {
        works_at_once(&manager).await;
        assert_ne!(server.cut_sessions(), 0);
    }
}

#[on_each_server]
#[tokio::test]
async fn first_call_after_restart_succeeds(backend: Backend) {
    let (mut server, manager) = connected(backend).await;
    // Another key, because a crash of PostgreSQL may undo a release.
    manager.lock("before").run(async {}).await.unwrap();
    server.restart();
    works_at_once(&manager).await;
}

#[tokio::test]
async fn first_call_after_restart_succeeds_on_unix_socket() {
    let mut server = RedisServer::start();
    let manager = LockManager::connect(&server.unix_url()).await.unwrap();
    works_at_once(&manager).await;
    server.restart();
    works_at_once(&manager).await;
}

#[on_each_server]
#[tokio::test]
async fn concurrent_calls_after_dropped_connection_succeed(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let manager = LockManager::connect(&proxy.url()).await.unwrap();
    proxy.cut();
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..50 {
        let manager = manager.clone();
        calls.spawn(async move { manager.lock(format!("job:{number}")).run(async {}).await });
    }
    while let Some(call) = calls.join_next().await {
        call.unwrap().unwrap();
    }
}

#[on_each_server]
#[tokio::test]
async fn calls_recover_after_server_was_down(backend: Backend) {
    let (mut server, manager) = connected(backend).await;
    server.kill();
    within(CALL_TIMEOUT, "acquire", manager.lock("job").try_acquire())
        .await
        .unwrap_err();
    server.restart();
    eventually("a call works", CALL_TIMEOUT, async || {
        manager.lock("job").run(async {}).await.is_ok()
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn calls_recover_after_hung_server_resumes(backend: Backend) {
    let (server, manager) = connected(backend).await;
    server.pause();
    within(CALL_TIMEOUT, "acquire", manager.lock("job").try_acquire())
        .await
        .unwrap_err();
    server.resume();
    eventually("a call works", CALL_TIMEOUT, async || {
        manager.lock("another").run(async {}).await.is_ok()
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn silent_connection_is_replaced(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let manager = LockManager::connect(&proxy.url()).await.unwrap();
    works_at_once(&manager).await;
    // The proxy swallows replies, so the manager must give up on its connection.
    proxy.swallow_replies(true);
    let before = proxy.connections();
    within(CALL_TIMEOUT, "acquire", manager.lock("job").try_acquire())
        .await
        .unwrap_err();
    eventually("a new connection is made", TIMEOUT, async || {
        let _ = manager.lock("another").try_acquire().await;
        proxy.connections() > before
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn lease_survives_dropped_connection(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let manager = LockManager::connect(&proxy.url()).await.unwrap();
    let request = manager.lock("job").ttl(Duration::from_secs(10)).renew_every(ms(200));
    let guard = request.acquire().await.unwrap();
    proxy.cut();
    until_renewed(guard.lease()).await;
    guard.release().await.unwrap();
    assert!(!server.is_held("lock:job"));
}

#[on_each_server]
#[tokio::test]
async fn lease_survives_server_hang_shorter_than_ttl(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let request = manager.lock("job").ttl(Duration::from_secs(20)).renew_every(ms(200));
    let guard = request.acquire().await.unwrap();
    server.pause();
    let start = Instant::now();
    // The pause exceeds the request timeout, so at least one renewal fails.
    eventually("a few seconds passed", TIMEOUT, async || {
        assert!(guard.lease().is_held());
        start.elapsed() > Duration::from_secs(3)
    })
    .await;
    server.resume();
    until_renewed(guard.lease()).await;
}

#[on_each_server]
#[tokio::test]
async fn waiter_acquires_lock_after_killed_subscription(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    let another = LockManager::connect(&server.url()).await.unwrap();
    let waiting = spawn(async move { another.lock("job").ttl(LONG).wait(LONG).acquire().await });
    until_subscribed(&*server, "job").await;
    assert_eq!(server.cut_subscriptions(), 1);
    guard.release().await.unwrap();
    drop(within(SOON, "the waiter", waiting).await.unwrap().unwrap());
}

/// Starts a waiter that polls so rarely that only a notification can wake it in time.
fn spawn_waiter(manager: LockManager) -> tokio::task::JoinHandle<Result<LockGuard, LockError>> {
    let (min, max) = (Duration::from_secs(50), Duration::from_secs(55));
    let request = manager.lock("job").ttl(LONG).wait(LONG).backoff(min, max);
    spawn(request.acquire())
}

#[tokio::test]
async fn release_wakes_waiter_after_command_connection_is_killed() {
    let (server, manager) = redis().await;
    server.cli(&["ACL", "SETUSER", "waiter", "on", "nopass", "~*", "&*", "+@all"]);
    let another = LockManager::connect(server.url_with("waiter:any@", "")).await.unwrap();
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    let waiting = spawn_waiter(another);
    until_subscribed(&server, "job").await;
    let killed = server.cli(&["CLIENT", "KILL", "USER", "waiter", "TYPE", "normal"]);
    assert_eq!(killed, "1", "one connection is for commands");
    guard.release().await.unwrap();
    drop(within(CALL_TIMEOUT, "the waiter", waiting).await.unwrap().unwrap());
}

#[on_each_server]
#[tokio::test]
async fn waiter_notices_release_missed_while_disconnected(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let direct = LockManager::connect(server.url()).await.unwrap();
    let guard = direct.lock("job").ttl(LONG).acquire().await.unwrap();
    let waiting = spawn_waiter(LockManager::connect(proxy.url()).await.unwrap());
    until_subscribed(&*server, "job").await;
    proxy.refuse(true);
    proxy.cut();
    guard.release().await.unwrap();
    // The waiter missed the notification, so it must check the lock after it resubscribes.
    proxy.refuse(false);
    drop(within(CALL_TIMEOUT * 2, "the waiter", waiting).await.unwrap().unwrap());
}

#[on_each_server]
#[tokio::test]
async fn waiter_acquires_lock_after_server_restarts_empty(backend: Backend) {
    let mut server = backend.start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    server.add_foreign_holder("lock:job", LONG);
    let waiter = spawn(locks.lock("job").wait(LONG).run(async {}));
    until_subscribed(&*server, "job").await;
    server.restart_empty();
    soon("the waiter gets the lock", waiter).await.unwrap().unwrap();
}

#[on_each_server]
#[tokio::test]
async fn try_acquire_survives_server_restart(backend: Backend) {
    let (mut server, manager) = connected(backend).await;
    server.kill();
    let call = spawn(manager.lock("job").try_acquire());
    server.restart();
    assert!(within(CALL_TIMEOUT, "the call", call).await.unwrap().unwrap().is_some());
}
