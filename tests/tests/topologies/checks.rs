//! The server checks when a manager connects, and their messages.

use lock_runtime::LockManager;
use lock_tests::{ClusterGroup, Proxy, RedisServer, RedlockGroup, Replication, SentinelGroup, within};
use tracing::Level;

use crate::collector::{self, until_event, until_warning};
use crate::rewriting_proxy::{rewriting_proxy_url, with_clock_behind, with_version};
use crate::support::{CALL_LIMIT, assert_acquires, manager};

/// The server may throw locks away when its memory is full.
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

/// All that was said of this server at WARN or above.
fn warnings_of(server: &RedisServer) -> Vec<String> {
    let mut texts = collector::texts(Level::WARN);
    texts.retain(|text| text.contains(&server.port().to_string()));
    texts
}

#[tokio::test]
async fn a_server_that_may_evict_locks_is_warned_about() {
    collector::install();
    let server = evicting_server();
    let manager = manager(&server.url(), "one").await;
    until_warning("the policy", |text| mentions_eviction(text, &server)).await;
    assert_acquires(&manager, "job").await;
}

#[tokio::test]
async fn a_server_as_it_should_be_is_not_warned_about() {
    collector::install();
    let server = RedisServer::start();
    assert_acquires(&manager(&server.url(), "one").await, "job").await;
    assert_eq!(warnings_of(&server), [""; 0]);
}

#[tokio::test]
async fn each_member_of_a_redlock_group_is_looked_at() {
    collector::install();
    let group = RedlockGroup::start(3);
    evict(&group.members[1], "volatile-ttl");
    assert_acquires(&manager(&group.url(), "one").await, "job").await;
    until_warning("the policy", |text| mentions_eviction(text, &group.members[1])).await;
    assert!(warnings_of(&group.members[0]).is_empty());
}

#[tokio::test]
async fn the_master_that_the_sentinels_name_is_looked_at() {
    collector::install();
    let group = SentinelGroup::start();
    evict(&group.servers[0], "allkeys-lfu");
    assert_acquires(&manager(&group.url(), "one").await, "job").await;
    until_warning("the policy", |text| mentions_eviction(text, &group.servers[0])).await;
}

#[tokio::test]
async fn the_nodes_of_a_cluster_are_looked_at() {
    collector::install();
    let cluster = ClusterGroup::start();
    for node in cluster.nodes() {
        evict(node, "allkeys-random");
    }
    assert_acquires(&manager(&cluster.url(), "one").await, "job").await;
    for node in cluster.nodes() {
        until_warning("the policy", |text| mentions_eviction(text, node)).await;
    }
}

#[tokio::test]
async fn a_replica_is_refused_or_warned_about_when_a_manager_connects() {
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
async fn a_server_that_forbids_the_questions_gets_a_note_and_works() {
    collector::install();
    let server = evicting_server();
    server.user(
        "locker",
        "correct-horse",
        &["~lock:*", "&lock:*", "+@all", "-INFO", "-CONFIG"],
    );
    let url = server.url_with("locker:correct-horse@", "");
    assert_acquires(&manager(&url, "one").await, "job").await;
    let port = server.port().to_string();
    until_event(Level::INFO, "what could not be asked", |text| {
        text.contains(&port) && (text.contains("INFO") || text.contains("CONFIG"))
    })
    .await;
    let warnings = warnings_of(&server);
    assert!(warnings.is_empty(), "a note is no warning: {warnings:?}");
}

#[tokio::test]
async fn a_server_that_forbids_config_alone_is_asked_otherwise() {
    collector::install();
    let server = evicting_server();
    server.user("locker", "correct-horse", &["~lock:*", "&lock:*", "+@all", "-CONFIG"]);
    let url = server.url_with("locker:correct-horse@", "");
    assert_acquires(&manager(&url, "one").await, "job").await;
    until_warning("the policy", |text| mentions_eviction(text, &server)).await;
}

#[tokio::test]
async fn a_server_that_is_too_old_is_an_error_or_a_warning_with_its_version() {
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
async fn a_clock_that_differs_is_warned_about() {
    collector::install();
    let server = RedisServer::start();
    let url = rewriting_proxy_url(&server, with_clock_behind(3600));
    let port = url.rsplit_once(':').unwrap().1.to_owned();
    let manager = manager(&url, "one").await;
    until_warning("the clock", |text| text.contains(&port) && text.contains("clock")).await;
    assert_acquires(&manager, "job").await;
}

#[tokio::test]
async fn the_checks_do_not_make_connect_late_when_the_server_is_slow() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    proxy.delay(std::time::Duration::from_millis(200));
    let connecting = LockManager::connect(proxy.url());
    drop(within(CALL_LIMIT, "connect", connecting).await.unwrap());
}

#[tokio::test]
async fn neither_a_policy_without_a_limit_nor_the_time_of_envoy_is_warned_about() {
    collector::install();
    let server = RedisServer::start_with(|config| {
        config.set("maxmemory-policy", "allkeys-lru");
    });
    // Envoy's second number counts the microseconds since 1970.
    let url = rewriting_proxy_url(&server, |reply| match reply.strip_prefix("*2\r\n$10\r\n") {
        Some(time) => format!("*2\r\n$10\r\n{0}\r\n$16\r\n{0}500000\r\n", &time[..10]),
        None => reply,
    });
    assert_acquires(&manager(&url, "one").await, "job").await;
    let address = url.trim_start_matches("redis://");
    assert!(!collector::texts(Level::WARN).iter().any(|text| text.contains(address)));
}

#[tokio::test]
async fn a_replica_in_a_valkey_cluster_is_no_reason_to_refuse() {
    let server = RedisServer::start();
    let url = rewriting_proxy_url(&server, |reply| {
        let as_valkey = reply.replace("redis_mode:standalone", "server_mode:cluster  ");
        let as_valkey = as_valkey.replace("server_mode:standalone", "server_mode:cluster   ");
        as_valkey.replace("role:master", "role:slave ")
    });
    assert_acquires(&manager(&url, "one").await, "job").await;
}
