//! A manager refuses a Redis whose settings would lose locks, jobs or cached results.

use std::process::Command;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{ClusterGroup, RedisServer, RedlockGroup, Replication, SentinelGroup, TIMEOUT, eventually};

use crate::support::{assert_acquires, manager};

const OPT_OUT: &str = "?check_durability=false";

#[distributed_lock(key = "volatile", on_conflict = "queue")]
async fn job() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "optional", on_unavailable = "run", manager = locks)]
async fn optional(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

async fn run_once(locks: &LockManager, key: &str) -> Result<(), LockError> {
    let body = async { Ok::<_, LockError>(()) };
    locks.lock(key).run_once(Duration::from_secs(60), body).await?
}

/// Makes each kind of call that needs a durable server.
async fn durable_calls(locks: &LockManager) -> [Result<(), LockError>; 4] {
    let _default = locks.set_default();
    [
        run_once(locks, "payment").await,
        job().await,
        locks.queue().enqueue(job()).await.map(drop),
        locks.queue().enqueue_all([job(), job()]).await.map(drop),
    ]
}

async fn assert_accepted(locks: &LockManager) {
    durable_calls(locks).await.into_iter().for_each(Result::unwrap);
}

fn evict(server: &RedisServer) {
    server.cli(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    server.cli(&["CONFIG", "SET", "maxmemory", "1gb"]);
}

fn turn_off_aof(server: &RedisServer) {
    server.cli(&["CONFIG", "SET", "appendonly", "no"]);
}

fn assert_refusal(error: &LockError, setting: &str, server: &RedisServer) {
    let text = error.to_string();
    for part in [setting, &server.port().to_string(), OPT_OUT, "check_durability(false)"] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

/// Runs the command in the refusal.
fn follow_advice(error: &LockError) {
    let text = error.to_string();
    let command = text.split('`').find(|part| part.starts_with("redis-cli")).unwrap();
    let output = Command::new("sh").args(["-c", command]).output().unwrap();
    assert_eq!(output.stdout, b"OK\n", "{command}: {output:?}");
}

#[tokio::test]
async fn evicting_server_is_refused_until_it_is_mended() {
    let server = RedisServer::start();
    evict(&server);
    server.user("locker", "secret", &["~lock:*", "&lock:*", "+@all", "-CONFIG"]);
    let url = server.url_with("locker:secret@", "");
    let error = LockManager::connect(&url).await.unwrap_err();
    assert_refusal(&error, "maxmemory-policy", &server);
    let lazy = LockManager::connect_lazy(&url).unwrap();
    // In an outage, the body would run.
    let error = optional(&lazy).await.unwrap_err();
    assert_refusal(&error, "maxmemory-policy", &server);
    follow_advice(&error);
    assert_acquires(&lazy, "job").await;

    evict(&server);
    server.cli(&["CLIENT", "KILL", "USER", "locker"]);
    lazy.lock("after a pass").run(async {}).await.unwrap();
}

#[tokio::test]
async fn one_evicting_server_is_refused_in_every_topology() {
    let redlock = RedlockGroup::start(3);
    let sentinels = SentinelGroup::start();
    let cluster = ClusterGroup::start();
    for (url, server) in [
        (redlock.url(), &redlock.members[1]),
        (sentinels.url(), sentinels.master_server()),
        (cluster.url(), cluster.node(1)),
    ] {
        evict(server);
        let error = LockManager::connect(&url).await.unwrap_err();
        assert_refusal(&error, "maxmemory-policy", server);
        assert_acquires(&manager(&format!("{url}{OPT_OUT}"), "one").await, "job").await;
        let builder = LockManager::builder().url(&url).check_durability(false);
        assert_acquires(&builder.connect().await.unwrap(), "job").await;
    }
}

#[tokio::test]
async fn lazy_manager_refuses_evicting_servers_in_every_topology() {
    let redlock = RedlockGroup::start(3);
    let sentinels = SentinelGroup::start();
    let cluster = ClusterGroup::start();
    for (url, servers) in [
        (redlock.url(), &redlock.members[..]),
        (sentinels.url(), &sentinels.servers[..]),
        (cluster.url(), cluster.nodes()),
    ] {
        servers.iter().for_each(evict);
        let error = optional(&LockManager::connect_lazy(url).unwrap()).await.unwrap_err();
        assert!(error.to_string().contains("maxmemory-policy"), "{error}");
    }
}

#[tokio::test]
async fn stock_server_refuses_jobs_and_once_until_it_is_mended() {
    let server = RedisServer::start_stock();
    let connected = manager(&server.url(), "one").await;
    let lazy = LockManager::connect_lazy(server.url()).unwrap();
    for locks in [&connected, &lazy] {
        for refused in durable_calls(locks).await {
            assert_refusal(&refused.unwrap_err(), "appendonly yes", &server);
        }
        locks.lock("plain").run(async {}).await.unwrap();
        assert_eq!(locks.queue().counts().await.unwrap().due, 0);
    }
    follow_advice(&run_once(&lazy, "payment").await.unwrap_err());
    for locks in [&connected, &lazy] {
        assert_accepted(locks).await;
        turn_off_aof(&server);
        assert_accepted(locks).await;
        server.cli(&["CONFIG", "SET", "appendonly", "yes"]);
    }
}

#[tokio::test]
async fn advice_for_stock_server_keeps_its_data_through_restart() {
    let mut server = RedisServer::start_stock();
    // This makes the append-only file take half a second.
    server.cli(&["CONFIG", "SET", "rdb-key-save-delay", "500000"]);
    server.cli(&["SET", "cart", "3 books"]);
    let locks = manager(&server.url(), "one").await;
    let error = run_once(&locks, "payment").await.unwrap_err();
    follow_advice(&error);
    let text = error.to_string();
    let awaited = Vec::from_iter(text.split('`').filter(|part| part.starts_with("aof_")));
    eventually("the append-only file", TIMEOUT, async || {
        let info = server.cli(&["INFO", "persistence"]);
        awaited.iter().all(|line| info.contains(line))
    })
    .await;
    server.restart_with(|config| _ = config.set("appendonly", "yes"));
    assert_eq!(server.cli(&["GET", "cart"]), "3 books");
}

#[tokio::test]
async fn stock_server_is_accepted_on_request_and_worker_runs_what_is_stored() {
    let server = RedisServer::start_stock();
    for url in [server.url(), server.unix_url()] {
        assert_accepted(&manager(&format!("{url}{OPT_OUT}"), "one").await).await;
    }
    let builder = LockManager::builder().url(format!("{}?check_durability=true", server.url()));
    run_once(&builder.clone().connect().await.unwrap(), "a")
        .await
        .unwrap_err();
    assert_accepted(&builder.check_durability(false).connect().await.unwrap()).await;
    let error = LockManager::connect_lazy(format!("{}?check_durability=no", server.url())).unwrap_err();
    assert!(error.to_string().contains("`true` or `false`"), "{error}");

    let locks = manager(&server.url(), "worker").await;
    assert!(locks.queue().counts().await.unwrap().due > 0);
    let report = locks.worker().run_until_idle().await.unwrap();
    assert!(report.failures().is_empty(), "{report:?}");
    assert_eq!(locks.queue().counts().await.unwrap().due, 0);
}

#[tokio::test]
async fn server_that_does_not_tell_is_accepted() {
    let server = RedisServer::start_stock();
    evict(&server);
    server.user("locker", "secret", &["~lock:*", "&lock:*", "+@all", "-INFO"]);
    assert_accepted(&manager(&server.url_with("locker:secret@", ""), "one").await).await;
}

#[tokio::test]
async fn replica_stands_in_for_append_only_file() {
    let replication = Replication::start(1);
    turn_off_aof(&replication.master);
    assert_accepted(&manager(&replication.master.url(), "one").await).await;
}

#[tokio::test]
async fn one_volatile_cluster_node_is_refused() {
    let cluster = ClusterGroup::start();
    turn_off_aof(cluster.node(1));
    let lazy = LockManager::connect_lazy(cluster.url()).unwrap();
    let error = run_once(&lazy, &cluster.key_on(0, "payment")).await.unwrap_err();
    assert_refusal(&error, "appendonly yes", cluster.node(1));
    follow_advice(&error);
    assert_accepted(&lazy).await;
}

#[tokio::test]
async fn promoted_cluster_node_is_not_refused() {
    let mut cluster = ClusterGroup::with_replicas();
    cluster.nodes().iter().for_each(turn_off_aof);
    let locks = manager(&cluster.url(), "one").await;
    let master = cluster.masters()[0];
    let key = cluster.key_on(master, "payment");
    let slot = cluster.slot_of(&key);
    cluster.nodes().iter().for_each(evict);
    cluster.kill(master);
    cluster.until_another_master_than(master, slot);
    eventually("the call succeeds", TIMEOUT, async || {
        let result = run_once(&locks, &key).await;
        assert!(!format!("{result:?}").contains("check_durability"), "{result:?}");
        result.is_ok()
    })
    .await;
}
