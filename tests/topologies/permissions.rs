//! Users with no more permissions than each topology needs, and errors that name what is missing.

use std::time::Duration;

use lock_runtime::{LockError, LockManager};
use lock_tests::{ClusterGroup, RedisServer, RedlockGroup, Replication, SentinelGroup, until_renewed, within};

use crate::collector::{self, until_warning};
use crate::support::{CALL_LIMIT, LONG, start_waiter, until_subscribed};

/// The commands that locks need on every topology.
const LOCKS: [&str; 8] = ["EVAL", "EVALSHA", "GET", "SET", "DEL", "PTTL", "PEXPIRE", "XADD"];
/// The commands that wake-ups need.
const WAKE_UPS: [&str; 3] = ["PUBLISH", "SUBSCRIBE", "UNSUBSCRIBE"];
/// The commands that the wait queue needs.
const WAIT_QUEUE: [&str; 5] = ["TIME", "EXISTS", "ZADD", "ZREM", "ZRANGE"];
const PATTERNS: [&str; 2] = ["~lock:*", "&lock:*"];

const USER: &str = "locker";
const CREDENTIALS: &str = "locker:correct-horse@";

/// Creates a user who may run `commands` and those that every topology needs.
fn create_user(server: &RedisServer, commands: &[&str]) {
    let commands = LOCKS.iter().chain(&WAKE_UPS).chain(&WAIT_QUEUE).chain(commands);
    let mut rules: Vec<String> = commands.map(|command| format!("+{command}")).collect();
    rules.extend(PATTERNS.map(str::to_owned));
    server.user(USER, "correct-horse", &rules);
}

/// Asserts that managers can acquire, renew, wait, be woken, inspect and release.
async fn assert_lifecycle_at(url: &str, servers: &[RedisServer]) {
    let connect = async || {
        let builder = LockManager::builder().url(url).default_ttl(LONG);
        within(CALL_LIMIT, "connect", builder.connect()).await.unwrap()
    };
    assert_lifecycle(connect().await, connect().await, servers).await;
}

async fn assert_lifecycle(one: LockManager, two: LockManager, servers: &[RedisServer]) {
    let request = one.lock("job").renew_every(Duration::from_millis(200));
    let guard = request.acquire().await.unwrap();
    until_renewed(guard.lease()).await;
    let waiter = start_waiter(&two, "job");
    until_subscribed(servers, "job", 1).await;
    guard.release().await.unwrap();
    let guard = within(CALL_LIMIT, "the waiter", waiter).await.unwrap().unwrap();
    assert!(one.inspect("job").await.unwrap().is_some());
    guard.release().await.unwrap();
}

/// Asserts that the server denied no command, except the optional ones.
fn assert_nothing_denied(server: &RedisServer) {
    let log = server.cli(&["ACL", "LOG"]);
    let mut lines = log.lines();
    let mut denied = Vec::new();
    while let Some(line) = lines.next() {
        if line == "object" {
            denied.extend(lines.next().map(str::to_lowercase));
        }
    }
    denied.retain(|command| {
        ![
            "info",
            "config",
            "config|get",
            "role",
            "client|setinfo",
            "ping",
            "pubsub|numsub",
        ]
        .contains(&command.as_str())
    });
    assert!(denied.is_empty(), "{denied:?}");
}

#[tokio::test]
async fn single_server_needs_only_listed_commands() {
    let server = RedisServer::start();
    create_user(&server, &[]);
    assert_lifecycle_at(&server.url_with(CREDENTIALS, ""), std::slice::from_ref(&server)).await;
    assert_nothing_denied(&server);
}

#[tokio::test]
async fn error_names_missing_command() {
    for missing in LOCKS {
        let server = RedisServer::start();
        let all = LOCKS.iter().chain(&WAKE_UPS).chain(&WAIT_QUEUE);
        let commands = all.filter(|command| **command != missing);
        let mut rules: Vec<_> = commands.map(|command| format!("+{command}")).collect();
        rules.extend(PATTERNS.map(str::to_owned));
        server.user(USER, "correct-horse", &rules);
        let error = first_error(&server.url_with(CREDENTIALS, "")).await;
        let error = error.unwrap_or_else(|| panic!("{missing} is not needed"));
        assert!(error.is_unavailable(), "{missing}: {error:?}");
        let text = error.to_string();
        assert!(text.contains(missing), "{missing}: {text}");
        if !text.contains(&format!("to run {missing}")) {
            assert!(text.contains("`acl log`"), "{missing}: {text}");
            let log = server.cli(&["acl", "log"]);
            assert!(
                log.lines().any(|line| line.eq_ignore_ascii_case(missing)),
                "{missing}: {log}"
            );
        }
    }
}

/// Connects, acquires, conflicts, and releases with and without `hold_at_least`. Returns the first
/// error.
async fn first_error(url: &str) -> Option<LockError> {
    let used = async || {
        let manager = LockManager::connect(url).await?;
        let guard = manager.lock("job").acquire().await?;
        manager.lock("job").try_acquire().await?;
        guard.release().await?;
        let guard = manager.lock("other").hold_at_least(LONG).acquire().await?;
        guard.release().await
    };
    within(CALL_LIMIT * 4, "the calls", used()).await.err()
}

#[tokio::test]
async fn denied_keys_cause_permission_error() {
    let server = RedisServer::start();
    create_user(&server, &[]);
    server.cli(&["ACL", "SETUSER", USER, "resetkeys", "~other:*"]);
    let url = server.url_with(CREDENTIALS, "");
    let error = match within(CALL_LIMIT, "connect", LockManager::connect(&url)).await {
        Err(error) => error,
        Ok(manager) => manager.lock("job").try_acquire().await.unwrap_err(),
    };
    assert!(error.is_unavailable(), "{error:?}");
    assert!(error.to_string().contains("permission"), "{error}");
}

#[tokio::test]
async fn min_replicas_needs_wait_command() {
    let replication = Replication::start(1);
    let connect = async |extra: &[&str]| {
        create_user(&replication.master, extra);
        let url = replication.master.url_with(CREDENTIALS, "");
        let builder = LockManager::builder().url(url).default_ttl(LONG).min_replicas(1);
        within(CALL_LIMIT, "connect", builder.connect()).await
    };
    let (one, two) = (connect(&["WAIT"]).await.unwrap(), connect(&["WAIT"]).await.unwrap());
    assert_lifecycle(one, two, std::slice::from_ref(&replication.master)).await;
    assert_nothing_denied(&replication.master);
    let error = match connect(&[]).await {
        Err(error) => error,
        Ok(manager) => manager.lock("job").try_acquire().await.unwrap_err(),
    };
    assert!(error.is_unavailable(), "{error:?}");
    assert!(error.to_string().contains("WAIT"), "{error}");
    lock_tests::server::until_gone(&replication.master, "lock:job", CALL_LIMIT);
}

#[tokio::test]
async fn sentinel_master_needs_role_and_wait() {
    let group = SentinelGroup::start();
    for server in &group.servers {
        create_user(server, &["ROLE", "WAIT"]);
    }
    let url = group.url_with(CREDENTIALS, "/mymaster");
    assert_lifecycle_at(&url, std::slice::from_ref(&group.servers[0])).await;
    assert_nothing_denied(&group.servers[0]);
}

#[tokio::test]
async fn cluster_needs_cluster_slots_nodes_and_asking() {
    let cluster = ClusterGroup::start();
    for node in cluster.nodes() {
        create_user(node, &["CLUSTER|SLOTS", "CLUSTER|NODES", "ASKING"]);
    }
    assert_lifecycle_at(&cluster.url_with(CREDENTIALS, ""), cluster.nodes()).await;
    for node in cluster.nodes() {
        assert_nothing_denied(node);
    }
}

#[tokio::test]
async fn cluster_error_names_denied_cluster_slots() {
    let cluster = ClusterGroup::start();
    for node in cluster.nodes() {
        create_user(node, &[]);
    }
    let url = cluster.url_with(CREDENTIALS, "");
    let error = within(CALL_LIMIT, "connect", LockManager::connect(url))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("CLUSTER"), "{error}");
}

#[tokio::test]
async fn redlock_needs_info_and_pubsub_numsub() {
    let group = RedlockGroup::start(3);
    for member in &group.members {
        create_user(member, &["INFO", "PUBSUB|NUMSUB"]);
    }
    let url = group.url().replace("redlock://", &format!("redlock://{CREDENTIALS}"));
    assert_lifecycle_at(&url, &group.members).await;
    for member in &group.members {
        assert_nothing_denied(member);
    }
}

#[tokio::test]
async fn redlock_without_info_fails_or_warns() {
    collector::install();
    let group = RedlockGroup::start(3);
    for member in &group.members {
        create_user(member, &[]);
    }
    let url = group.url().replace("redlock://", &format!("redlock://{CREDENTIALS}"));
    match within(CALL_LIMIT, "connect", LockManager::connect(url)).await {
        Err(error) => assert!(error.to_string().contains("INFO"), "{error}"),
        Ok(_) => {
            let port = group.members[0].port().to_string();
            until_warning("INFO", |text| text.contains("INFO") && text.contains(&port)).await;
        }
    }
}
