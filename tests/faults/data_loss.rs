//! Leases and fencing tokens when the server loses or changes its data.

use std::time::Duration;

use lock_runtime::{Fence, LockGuard, LockManager, LostReason};
use lock_test_postgres::PostgresServer;
use lock_tests::common::{LONG, ms};
use lock_tests::{Backend, Proxy, SOON, Server, TIMEOUT, eventually, on_each_server, until_renewed, within};

use crate::support::{connected, redis};

async fn next(manager: &LockManager) -> Fence {
    let guard = manager.lock("job").acquire().await.unwrap();
    let fence = guard.fence();
    guard.release().await.unwrap();
    fence
}

/// Asserts that fencing tokens increase across `fault`, both for an existing and for a new manager.
async fn assert_tokens_increase_across(backend: Backend, mut fault: impl FnMut(&mut dyn Server)) {
    let (mut server, manager) = connected(backend).await;
    let mut last = next(&manager).await;
    for _ in 0..3 {
        fault(&mut *server);
        let fence = next(&manager).await;
        assert!(fence > last, "{fence} after {last}");
        fault(&mut *server);
        let another = LockManager::connect(&server.url()).await.unwrap();
        last = next(&another).await;
        assert!(last > fence, "{last} after {fence}");
    }
}

#[on_each_server]
#[tokio::test]
async fn fencing_tokens_increase_after_data_is_deleted(backend: Backend) {
    assert_tokens_increase_across(backend, |server| server.clear()).await;
}

#[tokio::test]
async fn fencing_tokens_increase_after_script_flush() {
    let (server, manager) = redis().await;
    let before = next(&manager).await;
    server.cli(&["SCRIPT", "FLUSH"]);
    assert!(next(&manager).await > before);
}

#[on_each_server]
#[tokio::test]
async fn fencing_tokens_increase_after_restart_without_persistence(backend: Backend) {
    assert_tokens_increase_across(backend, |server| server.restart_empty()).await;
}

#[on_each_server]
#[tokio::test]
async fn fencing_tokens_increase_after_failover_to_empty_server(backend: Backend) {
    // The second server stands for a promoted replica that had received no data.
    let (first, second) = (backend.start(), backend.start());
    let mut last = Fence::from(0);
    for _ in 0..3 {
        for server in [&first, &second] {
            let manager = LockManager::connect(&server.url()).await.unwrap();
            let fence = next(&manager).await;
            assert!(fence > last, "{fence} after {last}");
            last = fence;
        }
    }
}

#[on_each_server]
#[tokio::test]
async fn fencing_tokens_increase_after_burst_and_data_loss(backend: Backend) {
    // After the loss the counter restarts from the clock, so a burst must not outrun the clock.
    let (server, manager) = connected(backend).await;
    let mut last = Fence::from(0);
    for _ in 0..500 {
        last = next(&manager).await;
    }
    server.clear();
    let fence = next(&manager).await;
    assert!(fence > last, "{fence} after {last}");
}

/// Acquires a lease that renews ten times a second, so it notices changes to its key quickly.
async fn watched(manager: &LockManager) -> LockGuard {
    let request = manager.lock("job").ttl(Duration::from_secs(20)).renew_every(ms(100));
    request.acquire().await.unwrap()
}

async fn is_lost_soon(guard: &LockGuard) -> LostReason {
    let reason = within(SOON, "the loss", guard.lease().lost()).await;
    assert!(!guard.lease().is_held());
    assert!(guard.lease().ensure_held().unwrap_err().is_lost());
    reason
}

#[on_each_server]
#[tokio::test]
async fn lease_is_lost_when_server_restarts_empty(backend: Backend) {
    let (mut server, manager) = connected(backend).await;
    let guard = watched(&manager).await;
    server.restart_empty();
    assert_eq!(is_lost_soon(&guard).await, LostReason::Missing);
}

#[on_each_server]
#[tokio::test]
async fn reconnect_triggers_check_of_rarely_renewed_lease(backend: Backend) {
    let (mut server, manager) = connected(backend).await;
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    manager.inspect("job").await.unwrap();
    server.restart_empty();
    eventually("a new connection", TIMEOUT, async || {
        manager.inspect("job").await.is_ok()
    })
    .await;
    assert_eq!(is_lost_soon(&guard).await, LostReason::Missing);
}

#[tokio::test]
async fn session_that_replaces_a_silent_one_triggers_check_of_rarely_renewed_lease() {
    let [former, empty] = [(); 2].map(|()| Backend::Postgres.start());
    drop(LockManager::connect(&empty.url()).await.unwrap());
    let proxy = Proxy::to(&*former);
    let manager = LockManager::connect(&proxy.url()).await.unwrap();
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    proxy.hold_back();
    proxy.lead_to(&*empty);
    eventually("a new session", TIMEOUT, async || manager.inspect("job").await.is_ok()).await;
    let reason = within(TIMEOUT, "the loss", guard.lease().lost()).await;
    assert_eq!(reason, LostReason::Missing);
}

/// The client has closed its only session itself, so no broken connection shows the failover.
#[tokio::test]
async fn session_that_replaces_a_read_only_one_triggers_check_of_rarely_renewed_lease() {
    let [former, empty] = [(); 2].map(|()| PostgresServer::start());
    drop(LockManager::connect(&empty.url()).await.unwrap());
    former.sql("ALTER ROLE shop CONNECTION LIMIT 1");
    let proxy = Proxy::to(&former);
    let manager = LockManager::connect(&proxy.url()).await.unwrap();
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    former.set_read_only(true);
    let other = async || manager.lock("other").try_acquire().await;
    eventually("a refusal", TIMEOUT, async || other().await.is_err()).await;
    proxy.lead_to(&empty);
    eventually("a new session", TIMEOUT, async || other().await.is_ok()).await;
    let reason = within(TIMEOUT, "the loss", guard.lease().lost()).await;
    assert_eq!(reason, LostReason::Missing);
}

#[on_each_server]
#[tokio::test]
async fn lease_is_lost_after_data_is_deleted(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let guard = watched(&manager).await;
    server.clear();
    assert_eq!(is_lost_soon(&guard).await, LostReason::Missing);
}

#[tokio::test]
async fn lease_is_lost_when_key_is_evicted() {
    let (server, manager) = redis().await;
    let guard = watched(&manager).await;
    server.cli(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    // A write makes the server evict keys.
    let _ = server.try_cli(&["SET", "another", "a"]);
    assert!(!server.exists("lock:job"), "nothing was evicted");
    assert_eq!(is_lost_soon(&guard).await, LostReason::Missing);
}

#[on_each_server]
#[tokio::test]
async fn deleted_key_loses_lease_and_is_not_recreated(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let guard = watched(&manager).await;
    server.delete_lock("lock:job");
    assert_eq!(is_lost_soon(&guard).await, LostReason::Missing);
    drop(guard);
    manager.shutdown(SOON).await;
    assert!(!server.is_held("lock:job"));
}

#[on_each_server]
#[tokio::test]
async fn overwritten_key_loses_lease_and_stays_unchanged(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let guard = watched(&manager).await;
    server.add_foreign_holder("lock:job", LONG);
    assert_eq!(is_lost_soon(&guard).await, LostReason::Taken);
    drop(guard);
    manager.shutdown(SOON).await;
    assert_eq!(server.holder("lock:job").as_deref(), Some("foreign"));
    assert!(
        server.remaining("lock:job").unwrap() > LONG / 2,
        "a renewal changed the ttl"
    );
}

#[tokio::test]
async fn key_of_another_type_loses_lease_and_stays_unchanged() {
    let (server, manager) = redis().await;
    let guard = watched(&manager).await;
    server.cli(&["DEL", "lock:job"]);
    server.cli(&["RPUSH", "lock:job", "a"]);
    let reason = is_lost_soon(&guard).await;
    assert!(matches!(reason, LostReason::Taken | LostReason::Missing), "{reason:?}");
    drop(guard);
    manager.shutdown(SOON).await;
    assert_eq!(server.cli(&["LRANGE", "lock:job", "0", "-1"]), "a");
}

#[tokio::test]
async fn renewal_and_release_survive_script_flush() {
    let (server, manager) = redis().await;
    let guard = watched(&manager).await;
    server.cli(&["SCRIPT", "FLUSH"]);
    until_renewed(guard.lease()).await;
    server.cli(&["SCRIPT", "FLUSH"]);
    guard.release().await.unwrap();
    assert!(!server.exists("lock:job"));
}

#[on_each_server]
#[tokio::test]
async fn fencing_token_increases_after_data_loss_under_held_lock(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let lost = manager.lock("job").acquire().await.unwrap();
    server.clear();
    let another = LockManager::connect(&server.url()).await.unwrap();
    let next = another.lock("job").acquire().await.unwrap();
    assert!(next.fence() > lost.fence());
}

#[on_each_server]
#[tokio::test]
async fn fencing_token_rejects_write_of_stale_holder(backend: Backend) {
    let (server, manager) = connected(backend).await;
    let mut resource = Fence::from(0);
    let mut write = |fence: Fence| {
        let newer = fence >= resource;
        resource = resource.max(fence);
        newer
    };
    let sleeper = manager.lock("job").acquire().await.unwrap();
    assert!(write(sleeper.fence()));
    server.delete_lock("lock:job");
    let next = within(TIMEOUT, "the next holder", manager.lock("job").acquire())
        .await
        .unwrap();
    assert!(write(next.fence()));
    assert!(!write(sleeper.fence()), "the stale write was accepted");
}
