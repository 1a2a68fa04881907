//! The server checks when a manager connects, and their messages.

use lock_runtime::LockManager;
use lock_tests::{ClusterGroup, Proxy, RedisServer, RedlockGroup, Replication, SentinelGroup, within};
use tracing::Level;

use crate::collector::{self, until_event, until_warning};
use crate::rewriting_proxy::{rewriting_proxy_url, with_clock_behind, with_version};
use crate::support::{CALL_LIMIT, assert_acquires, manager};

/// Starts a server that may evict locks when its memory is full.
fn evicting_server() -> RedisServer {
    RedisServer::start_with(|config| {
        config.set("maxmemory-policy", "allkeys-lru").set("maxmemory", "1gb");
    })
}

fn evict(server: &RedisServer, policy: &str) {
    server.cli(&["CONFIG", "SET", "maxmemory-policy", policy]);
    server.cli(&["CONFIG", "SET", "maxmemory", "1gb"]);
}

fn mentions_eviction(text: &str, server: &RedisServer) -> bool {
    text.contains(&server.port().to_string()) && text.contains("maxmemory-policy") && text.contains("noeviction")
}

/// Returns the warnings and errors that name this server.
fn warnings_of(server: &RedisServer) -> Vec<String> {
    let mut texts = collector::texts(Level::WARN);
    texts.retain(|text| text.contains(&server.port().to_string()));
    texts
}

#[tokio::test]
async fn eviction_policy_causes_warning() {
    collector::install();
    let server = evicting_server();
    let manager = manager(&server.url(), "one").await;
    until_warning("the policy", |text| mentions_eviction(text, &server)).await;
    assert_acquires(&manager, "job").await;
}

#[tokio::test]
async fn well_configured_server_causes_no_warning() {
    collector::install();
    let server = RedisServer::start();
    assert_acquires(&manager(&server.url(), "one").await, "job").await;
    assert_eq!(warnings_of(&server), [""; 0]);
}

#[tokio::test]
async fn eviction_check_covers_servers_of_every_topology() {
    collector::install();
    let (redlock, sentinels, cluster) = (RedlockGroup::start(3), SentinelGroup::start(), ClusterGroup::start());
    for (url, servers, policy) in [
        (redlock.url(), &redlock.members[1..2], "volatile-ttl"),
        (sentinels.url(), &sentinels.servers[..1], "allkeys-lfu"),
        (cluster.url(), cluster.nodes(), "allkeys-random"),
    ] {
        servers.iter().for_each(|server| evict(server, policy));
        assert_acquires(&manager(&url, "one").await, "job").await;
        for server in servers {
            until_warning("the policy", |text| mentions_eviction(text, server)).await;
        }
    }
    assert!(warnings_of(&redlock.members[0]).is_empty());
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
async fn denied_server_checks_are_logged_without_warning() {
    collector::install();
    let server = evicting_server();
    let rules = ["~lock:*", "&lock:*", "+@all", "-INFO", "-CONFIG"];
    server.user("locker", "correct-horse", &rules);
    let url = server.url_with("locker:correct-horse@", "");
    assert_acquires(&manager(&url, "one").await, "job").await;
    let port = server.port().to_string();
    until_event(Level::INFO, "the denied commands", |text| {
        text.contains(&port) && (text.contains("INFO") || text.contains("CONFIG"))
    })
    .await;
    let warnings = warnings_of(&server);
    assert!(warnings.is_empty(), "unexpected warnings: {warnings:?}");
}

#[tokio::test]
async fn eviction_check_works_without_config_command() {
    collector::install();
    let server = evicting_server();
    server.user("locker", "correct-horse", &["~lock:*", "&lock:*", "+@all", "-CONFIG"]);
    let url = server.url_with("locker:correct-horse@", "");
    assert_acquires(&manager(&url, "one").await, "job").await;
    until_warning("the policy", |text| mentions_eviction(text, &server)).await;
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
async fn clock_skew_causes_warning() {
    collector::install();
    let server = RedisServer::start();
    let url = rewriting_proxy_url(&server, with_clock_behind(3600));
    let port = url.rsplit_once(':').unwrap().1.to_owned();
    let manager = manager(&url, "one").await;
    until_warning("the clock", |text| text.contains(&port) && text.contains("clock")).await;
    assert_acquires(&manager, "job").await;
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
async fn unlimited_memory_and_envoy_time_format_cause_no_warning() {
    collector::install();
    let server = RedisServer::start_with(|config| {
        config.set("maxmemory-policy", "allkeys-lru");
    });
    // In Envoy's reply to `TIME`, the second number is the microseconds since 1970.
    let url = rewriting_proxy_url(&server, |reply| match reply.strip_prefix("*2\r\n$10\r\n") {
        Some(time) => format!("*2\r\n$10\r\n{0}\r\n$16\r\n{0}500000\r\n", &time[..10]),
        None => reply,
    });
    assert_acquires(&manager(&url, "one").await, "job").await;
    let address = url.trim_start_matches("redis://");
    assert!(!collector::texts(Level::WARN).iter().any(|text| text.contains(address)));
}

#[tokio::test]
async fn replica_node_of_valkey_cluster_is_accepted() {
    let server = RedisServer::start();
    let url = rewriting_proxy_url(&server, |reply| {
        let as_valkey = reply.replace("redis_mode:standalone", "server_mode:cluster  ");
        let as_valkey = as_valkey.replace("server_mode:standalone", "server_mode:cluster   ");
        as_valkey.replace("role:master", "role:slave ")
    });
    assert_acquires(&manager(&url, "one").await, "job").await;
}
