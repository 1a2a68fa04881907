//! Transient server errors are retried while the call has time left, even if the call does not wait
//! for a holder.

use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::{Proxy, RedisServer, eventually, spawn, until_renewed, within};

use crate::support::{ANSWER, LATE, LONG, read_only, redis};

/// The server has given an error with this code since its counters were reset.
async fn until_refused(server: &RedisServer, code: &str) {
    // Redis 6 takes the first word of a script's error for the code, unless it refuses the script
    // itself.
    let counted = if server.needs_scripts() && code != "MASTERDOWN" {
        "@user_script_"
    } else {
        code
    };
    let line = format!("errorstat_{counted}:");
    eventually(code, LATE, async || server.cli(&["INFO", "errorstats"]).contains(&line)).await;
}

#[tokio::test]
async fn a_call_is_refused_and_then_served() {
    // Of a master that is not there.
    const REPLICA: &[&str] = &["REPLICAOF", "127.0.0.1", "1"];
    const MASTER: &[&str] = &["REPLICAOF", "NO", "ONE"];
    const SERVES_NOTHING: &[&str] = &["CONFIG", "SET", "replica-serve-stale-data", "no"];
    for (code, refuse, allow) in [
        ("READONLY", &[REPLICA][..], MASTER),
        ("MASTERDOWN", &[SERVES_NOTHING, REPLICA], MASTER),
        (
            "NOREPLICAS",
            &[&["CONFIG", "SET", "min-replicas-to-write", "1"]],
            &["CONFIG", "SET", "min-replicas-to-write", "0"],
        ),
        (
            "OOM",
            &[&["CONFIG", "SET", "maxmemory", "1"]],
            &["CONFIG", "SET", "maxmemory", "0"],
        ),
    ] {
        let (server, manager) = redis().await;
        for command in refuse {
            server.cli(command);
        }
        server.cli(&["CONFIG", "RESETSTAT"]);
        // Redis 6 does not apply the setting to scripts, and so not to locks, as the guide says.
        if code == "NOREPLICAS" && server.needs_scripts() {
            assert!(manager.lock("job").try_acquire().await.unwrap().is_some());
            continue;
        }
        let call = spawn(manager.lock("job").try_acquire());
        until_refused(&server, code).await;
        server.cli(allow);
        let guard = within(ANSWER, code, call).await.unwrap();
        assert!(guard.unwrap_or_else(|error| panic!("{code}: {error}")).is_some());
    }
}

#[tokio::test]
async fn a_call_outlives_the_restart_of_its_server() {
    let (mut server, manager) = redis().await;
    server.kill();
    let call = spawn(manager.lock("job").try_acquire());
    server.restart();
    assert!(within(ANSWER, "the call", call).await.unwrap().unwrap().is_some());
}

/// As managed services have it: the old primary is there, and refuses; the address leads to its
/// successor.
async fn moved() -> (RedisServer, RedisServer, Proxy, LockManager) {
    let (old, new) = (RedisServer::start(), RedisServer::start());
    let proxy = Proxy::to(&old);
    let manager = LockManager::connect(proxy.url()).await.unwrap();
    (old, new, proxy, manager)
}

#[tokio::test]
async fn a_call_follows_its_address_to_the_new_primary() {
    let (old, new, proxy, manager) = moved().await;
    let guard = manager.lock("job").acquire().await.unwrap();
    guard.release().await.unwrap();
    proxy.lead_to(&new);
    read_only(&old);
    let guard = within(ANSWER, "the call", manager.lock("job").try_acquire()).await;
    let guard = guard.unwrap().expect("the lock is free");
    assert!(new.exists("lock:job"));
    drop(guard);
}

#[tokio::test]
async fn renewals_releases_and_questions_follow_the_address_to_the_new_primary() {
    let (old, new, proxy, manager) = moved().await;
    let request = manager.lock("job").ttl(Duration::from_secs(10));
    let guard = request.renew_every(Duration::from_millis(200)).acquire().await.unwrap();
    let other = manager.lock("other").ttl(LONG).acquire().await.unwrap();
    for key in ["lock:job", "lock:other"] {
        // What the replica had when it was promoted.
        let value = old.get(key).unwrap();
        new.cli(&["SET", key, &value, "PX", "10000"]);
    }
    proxy.lead_to(&new);
    read_only(&old);
    assert!(
        within(ANSWER, "inspect", manager.inspect("other"))
            .await
            .unwrap()
            .is_some()
    );
    within(ANSWER, "release", other.release()).await.unwrap();
    assert!(!new.exists("lock:other"));
    until_renewed(guard.lease()).await;
    guard.lease().ensure_held().unwrap();
}
