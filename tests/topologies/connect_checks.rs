//! The server checks when a manager connects, and their messages.

use lock_runtime::LockManager;
use lock_tests::{Proxy, RedisServer, Replication, within};
use tracing::Level;

use crate::collector::{self, until_warning};
use crate::rewriting_proxy::{rewriting_proxy_url, with_version};
use crate::support::{CALL_LIMIT, assert_acquires, connect_error, enqueue, manager};

/// Returns the warnings and errors that name this server.
fn warnings_of(server: &RedisServer) -> Vec<String> {
    let mut texts = collector::texts(Level::WARN);
    texts.retain(|text| text.contains(&server.port().to_string()));
    texts
}

#[tokio::test]
async fn well_configured_server_causes_no_warning() {
    collector::install();
    let server = RedisServer::start();
    assert_acquires(&manager(&server.url(), "one").await, "job").await;
    assert_eq!(warnings_of(&server), [""; 0]);
}

#[tokio::test]
async fn connecting_to_replica_fails_or_warns() {
    collector::install();
    let replication = Replication::start(1);
    let replica = &replication.replicas[0];
    let text = match within(CALL_LIMIT, "connect", LockManager::connect(replica.url())).await {
        Err(error) => error.to_string(),
        Ok(_) => {
            until_warning("the replica", |text| {
                text.contains(&replica.port().to_string()) && text.contains("replica")
            })
            .await;
            return;
        }
    };
    assert!(text.contains("replica") && text.contains("master"), "{text}");
    assert!(text.contains(&replica.port().to_string()), "{text}");
}

#[tokio::test]
async fn old_server_version_is_named_in_error_or_warning() {
    collector::install();
    let server = RedisServer::start();
    let url = rewriting_proxy_url(&server, with_version("2.8.99"));
    let text = match within(CALL_LIMIT, "connect", LockManager::connect(&url)).await {
        Err(error) => error.to_string(),
        Ok(_) => {
            until_warning("the version", |text| text.contains("2.8.9")).await;
            return;
        }
    };
    assert!(text.contains("2.8.9"), "{text}");
}

#[tokio::test]
async fn connect_to_slow_server_finishes_within_limit() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    proxy.delay(std::time::Duration::from_millis(200));
    let connecting = LockManager::connect(proxy.url());
    drop(within(CALL_LIMIT, "connect", connecting).await.unwrap());
}

#[tokio::test]
async fn eviction_policy_with_unlimited_memory_causes_no_warning() {
    collector::install();
    let server = RedisServer::start_with(|config| {
        config.set("maxmemory-policy", "allkeys-lru");
    });
    assert_acquires(&manager(&server.url(), "one").await, "job").await;
    assert_eq!(warnings_of(&server), [""; 0]);
}

#[tokio::test]
async fn replica_node_of_valkey_cluster_is_accepted() {
    let server = RedisServer::start();
    let url = rewriting_proxy_url(&server, |reply| {
        let as_valkey = reply.replace("redis_mode:standalone", "server_mode:cluster  ");
        let as_valkey = as_valkey.replace("server_mode:standalone", "server_mode:cluster   ");
        as_valkey.replace("role:master", "role:slave ")
    });
    assert!(manager(&url, "one").await.inspect("job").await.unwrap().is_none());
}

#[tokio::test]
async fn active_replica_of_keydb_is_refused() {
    let server = RedisServer::start();
    let url = rewriting_proxy_url(&server, |reply| {
        reply.replace("role:master\r\nconnected_slaves:0", "role:active-replica\r\nslaves:000")
    });
    let error = connect_error(&url).await;
    assert!(error.to_string().contains("`active-replica`"), "{error}");
    assert_eq!(error.retry_after(), None);
}

#[tokio::test]
async fn replica_that_cannot_be_judged_is_one_warning() {
    collector::install();
    let (pair, link) = Replication::with_link();
    link.freeze();
    let port = format!("port={}", pair.replicas[0].port());
    // As Dragonfly, Kvrocks and Redis Enterprise list it.
    for (field, forged) in [
        ("master_repl_offset".to_owned(), "master_repl_______"),
        (",state=".to_owned(), ",_____="),
        (port, "port=00000"),
    ] {
        let url = rewriting_proxy_url(&pair.master, move |reply| reply.replace(&field, forged));
        let locks = manager(&url, "one").await;
        assert_acquires(&locks, "job").await;
        enqueue(&locks).await.unwrap();
        let mut warnings = collector::texts(Level::WARN);
        warnings.retain(|text| text.contains(url.trim_start_matches("redis://")));
        assert!(
            matches!(&warnings[..], [one] if one.contains("does not tell")),
            "{warnings:?}"
        );
    }
}
