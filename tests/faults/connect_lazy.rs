//! A manager that is created while its server is unreachable or unusable.

use std::pin::pin;
use std::time::Duration;

use futures_util::poll;
use lock_runtime::{LockError, LockManager};
use lock_tests::common::LONG;
use lock_tests::server::unused_port;
use lock_tests::{Backend, Proxy, RedisServer, RedlockGroup, on_each_server, within};

use crate::support::{CALL_TIMEOUT, works};

async fn refused(manager: &LockManager) -> LockError {
    let error = within(CALL_TIMEOUT, "the call", manager.lock("job").try_acquire())
        .await
        .unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    error
}

/// Returns the cause that an eager `connect` reports for `url`.
async fn connect_error(url: &str) -> String {
    match within(CALL_TIMEOUT, "connect", LockManager::connect(url))
        .await
        .unwrap_err()
    {
        LockError::Unavailable { reason, .. } => reason,
        error => error.to_string(),
    }
}

/// Asserts that calls fail with the same cause as `connect` until `repair` has run, and succeed
/// afterwards.
async fn assert_unavailable_until(url: &str, repair: impl FnOnce()) {
    let manager = LockManager::connect_lazy(url).unwrap();
    let text = connect_error(url).await;
    for _ in 0..3 {
        let error = refused(&manager).await.to_string();
        assert!(error.contains(&text), "{error}\nconnect says: {text}");
    }
    assert!(manager.inspect("job").await.unwrap_err().to_string().contains(&text));
    repair();
    works(&manager).await;
}

#[test]
fn connect_lazy_needs_no_server_or_runtime() {
    LockManager::connect_lazy(format!("redis://127.0.0.1:{}", unused_port())).unwrap();
    let builder = LockManager::builder().url("redis+cluster://127.0.0.1:1,127.0.0.1:2");
    builder.connect_lazy().unwrap();
}

#[test]
fn connect_lazy_rejects_invalid_url_or_option() {
    let error = LockManager::connect_lazy("redis://host:port").unwrap_err();
    assert!(matches!(error, LockError::InvalidUrl { .. }), "{error:?}");
    let builder = LockManager::builder()
        .url("redis://127.0.0.1")
        .default_ttl(Duration::ZERO);
    let error = builder.connect_lazy().unwrap_err();
    assert!(matches!(error, LockError::InvalidOption { .. }), "{error:?}");
    let builder = LockManager::builder().url("redis://127.0.0.1").namespace("{shop:");
    assert!(builder.connect_lazy().unwrap_err().to_string().contains("`{shop}:`"));
}

#[on_each_server]
#[tokio::test]
async fn calls_succeed_once_server_starts(backend: Backend) {
    let mut server = backend.start();
    server.kill();
    let manager = LockManager::connect_lazy(server.url()).unwrap();
    refused(&manager).await;
    // A call that waits outlasts the start of the server, however long a busy machine takes for it.
    let mut call = pin!(manager.lock("job").wait(LONG).acquire());
    assert!(poll!(&mut call).is_pending());
    server.restart();
    let guard = within(CALL_TIMEOUT, "the call", call).await.unwrap();
    guard.release().await.unwrap();
    works(&manager).await;
}

#[on_each_server]
#[tokio::test]
async fn calls_fail_until_replica_is_promoted(backend: Backend) {
    let server = backend.start();
    server.set_read_only(true);
    assert_unavailable_until(&server.url(), || server.set_read_only(false)).await;
}

#[tokio::test]
async fn calls_fail_until_password_is_accepted() {
    let server = RedisServer::start();
    server.user("locker", "old", &["~*", "&*", "+@all"]);
    let url = server.url_with("locker:new@", "");
    assert_unavailable_until(&url, || server.user("locker", "new", &["~*", "&*", "+@all"])).await;
}

#[tokio::test]
async fn scripts_are_tested_only_once_across_reconnects() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let manager = LockManager::connect_lazy(proxy.url()).unwrap();
    for _ in 0..5 {
        works(&manager).await;
    }
    proxy.cut();
    works(&manager).await;
    // That test writes the keys `probe:0:…` to `probe:15:…`, in one request.
    assert_eq!(proxy.requests_with("probe:0:"), 1);
}

#[tokio::test]
async fn redlock_rejects_unsupported_options_without_connecting() {
    let group = RedlockGroup::behind_proxies(3);
    let locks = LockManager::connect_lazy(group.url()).unwrap();
    for error in [
        locks.lock("job").shared().acquire().await.unwrap_err(),
        locks.lock_all(["a", "b"]).permits(2).acquire().await.unwrap_err(),
        locks
            .lock("job")
            .fingerprint(())
            .run_once(LONG, async { Ok::<_, ()>(()) })
            .await
            .unwrap_err(),
        locks.forget("job").await.unwrap_err(),
    ] {
        assert!(matches!(error, LockError::Unsupported { .. }), "{error:?}");
        assert!(
            !error.is_unavailable() && error.to_string().contains("postgres://"),
            "{error}"
        );
    }
    assert!(group.proxies().iter().all(|proxy| proxy.connections() == 0));
}
