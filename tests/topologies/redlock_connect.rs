//! `redlock://`: which servers are accepted, and what `connect` reports about the group.

use lock_runtime::{LockError, LockManager};
use lock_tests::server::unused_port;
use lock_tests::{RedisServer, RedlockGroup, SOON, within};

use crate::collector;
use crate::rewriting_proxy::rewriting_proxy_url;
use crate::support::{
    CALL_LIMIT, acquire_when_available, assert_acquires, assert_unavailable, connect_error, next_fence,
};

#[tokio::test]
async fn duplicate_server_is_rejected() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let [one, other] = servers.each_ref().map(RedisServer::port);
    for host in ["127.0.0.1", "localhost"] {
        let error = connect_error(&format!("redlock://127.0.0.1:{one},127.0.0.1:{other},{host}:{one}")).await;
        assert!(matches!(error, LockError::InvalidUrl { .. }), "{error:?}");
        let text = error.to_string();
        let names_alias = text.contains("the same server") && text.contains(&one.to_string());
        assert!(names_alias || host != "localhost", "{text}");
    }
}

#[tokio::test]
async fn two_addresses_of_one_server_form_no_majority() {
    // The manager can only tell from their replies that both addresses are one server.
    let server = RedisServer::start();
    let (port, closed) = (server.port(), unused_port());
    let url = format!("redlock://127.0.0.1:{port},localhost:{port},127.0.0.1:{closed}");
    if let Ok(manager) = within(CALL_LIMIT, "connect", LockManager::connect(&url)).await {
        assert_unavailable(&manager, "job").await;
    }
}

#[tokio::test]
async fn even_number_of_servers_causes_warning() {
    collector::install();
    let group = RedlockGroup::start(4);
    let manager = LockManager::connect(group.url()).await.unwrap();
    collector::until_warning("a group of four", |text| text.contains("even") || text.contains("odd")).await;
    assert_acquires(&manager, "job").await;
}

#[tokio::test]
async fn connect_succeeds_while_minority_hangs() {
    let group = RedlockGroup::start(3);
    group.members[2].pause();
    connect_and_acquire(&group).await;
}

/// Connects and acquires once. The ttl is short, because while one server is down, new servers may
/// wait one ttl before they vote.
async fn connect_and_acquire(group: &RedlockGroup) -> LockManager {
    let builder = LockManager::builder().url(group.url()).default_ttl(SOON);
    let manager = within(CALL_LIMIT, "connect", builder.connect()).await.unwrap();
    next_fence(&manager).await;
    manager
}

#[tokio::test]
async fn connect_without_majority_names_unresponsive_server() {
    let mut group = RedlockGroup::start(3);
    group.members[0].kill();
    group.members[1].pause();
    let error = connect_error(&group.url()).await;
    assert!(error.is_unavailable(), "{error:?}");
    let text = error.to_string();
    let named = |member: usize| text.contains(&group.members[member].port().to_string());
    assert!(named(0) || named(1), "{text}");
}

#[tokio::test]
async fn servers_without_run_id_are_rejected() {
    let group = RedlockGroup::start(3);
    let nameless = |member| rewriting_proxy_url(member, |reply| reply.replace("run_id:", "who_is:"));
    let connecting = LockManager::builder()
        .redlock(group.members.iter().map(nameless))
        .connect();
    let error = within(CALL_LIMIT, "connect", connecting).await.unwrap_err();
    assert!(error.to_string().contains("run_id"), "{error}");
}

#[tokio::test]
async fn url_without_valid_servers_is_invalid() {
    for url in ["redlock://", "redlock:///0", "redlock://127.0.0.1:99999,127.0.0.1:1"] {
        let error = connect_error(url).await;
        assert!(matches!(error, LockError::InvalidUrl { .. }), "{url}: {error:?}");
    }
    let nobody: [&str; 0] = [];
    let error = LockManager::builder().redlock(nobody).connect().await.unwrap_err();
    let is_expected = matches!(error, LockError::InvalidUrl { .. } | LockError::InvalidOption { .. });
    assert!(is_expected, "{error:?}");
}

#[tokio::test]
async fn each_url_must_name_single_redis_server() {
    for member in [
        "memory://",
        "redlock://127.0.0.1:1",
        "redis+cluster://127.0.0.1:1",
        "job",
    ] {
        let builder = LockManager::builder().redlock([member, "redis://127.0.0.1:1"]);
        let error = within(CALL_LIMIT, member, builder.connect()).await.unwrap_err();
        let is_expected = matches!(error, LockError::InvalidUrl { .. } | LockError::InvalidOption { .. });
        assert!(is_expected, "{member}: {error:?}");
    }
}

#[tokio::test]
async fn server_that_was_dead_at_connect_joins_later() {
    let mut group = RedlockGroup::start(3);
    group.members[0].kill();
    let manager = connect_and_acquire(&group).await;
    group.members[0].restart();
    group.members[1].kill();
    acquire_when_available(&manager, "job").await.release().await.unwrap();
}
