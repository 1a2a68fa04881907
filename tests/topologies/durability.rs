//! A manager refuses a Redis whose settings would lose locks, jobs or cached results.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{
    ClusterGroup, RedisServer, RedlockGroup, Replication, SentinelGroup, TIMEOUT, eventually, spawn, until_renewed,
};
use tracing::Level;

use crate::collector::{self, until_warning};
use crate::rewriting_proxy::rewriting_proxy_url;
use crate::support::{assert_acquires, hold_with_fast_renewal, key_on, manager, redis_key};

const OPT_OUT: &str = "?check_durability=false";
/// Longer than a manager relies on its last look at a server.
const NEXT_LOOK: Duration = Duration::from_millis(1_100);

#[distributed_lock(key = "upper", on_conflict = "queue")]
#[distributed_lock(key = "lower", on_conflict = "retry")]
async fn job_with_two_locks() -> Result<(), LockError> {
    Ok(())
}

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
    locks
        .lock(key)
        .fingerprint(())
        .run_once(Duration::from_secs(60), body)
        .await?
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

/// Returns the login of a user to whom the server looks like a managed service.
fn without_config(server: &RedisServer) -> &'static str {
    server.user("locker", "secret", &["~lock:*", "&lock:*", "+@all", "-CONFIG"]);
    "locker:secret@"
}

async fn assert_refused(locks: &LockManager, setting: &str, server: &RedisServer) {
    for refused in durable_calls(locks).await {
        assert_refusal(&refused.unwrap_err(), setting, server);
    }
}

fn assert_refusal(error: &LockError, setting: &str, server: &RedisServer) {
    let text = error.to_string();
    for part in [setting, &server.port().to_string(), OPT_OUT, "check_durability(false)"] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!text.contains("CONFIG SET"), "managed services forbid it: {text}");
    assert_eq!(error.retry_after(), None);
}

/// Sets what the refusal names first.
fn follow_advice(error: &LockError, server: &RedisServer) {
    let text = error.to_string();
    let (_, advice) = text.split_once("; ").unwrap();
    let setting = advice.split('`').nth(1).unwrap().trim_start_matches("--");
    let (name, value) = setting.split_once(' ').unwrap();
    server.cli(&["CONFIG", "SET", name, value]);
    assert!(advice.contains("provider's console"), "{text}");
}

#[tokio::test]
async fn evicting_server_is_refused_until_it_is_mended() {
    let server = RedisServer::start();
    evict(&server);
    let url = server.url_with(without_config(&server), "");
    let error = LockManager::connect(&url).await.unwrap_err();
    assert_refusal(&error, "maxmemory-policy", &server);
    let lazy = LockManager::connect_lazy(&url).unwrap();
    // In an outage, the body would run.
    let error = optional(&lazy).await.unwrap_err();
    assert_refusal(&error, "maxmemory-policy", &server);
    follow_advice(&error, &server);
    assert_acquires(&lazy, "job").await;
}

#[tokio::test]
async fn eviction_that_is_turned_on_later_refuses_only_new_calls() {
    let server = RedisServer::start();
    let locks = manager(&server.url(), "one").await;
    let idle = [
        manager(&server.url(), "two").await,
        manager(&server.url(), "three").await,
    ];
    let guard = hold_with_fast_renewal(&locks, "held").await;
    locks.queue().enqueue(job_with_two_locks()).await.unwrap();
    let body = async {
        evict(&server);
        tokio::time::sleep(NEXT_LOOK).await;
        Ok::<_, LockError>(())
    };
    let payment = locks
        .lock("begun")
        .fingerprint(())
        .run_once(Duration::from_secs(60), body);
    payment.await.unwrap().unwrap();
    assert!(server.keys().iter().any(|key| key.contains("result:")));

    assert_refusal(&optional(&locks).await.unwrap_err(), "maxmemory-policy", &server);
    assert_refused(&locks, "maxmemory-policy", &server).await;
    until_renewed(guard.lease()).await;
    assert_eq!(locks.worker().run_until_idle().await.unwrap().done(), 1);
    guard.release().await.unwrap();

    // These learn of it only together with the reply to their request, which they must undo.
    assert_refusal(&optional(&idle[0]).await.unwrap_err(), "maxmemory-policy", &server);
    let error = idle[1].queue().enqueue(job()).await.unwrap_err();
    assert_refusal(&error, "maxmemory-policy", &server);
    eventually("the lock and the job are gone", TIMEOUT, async || {
        !server.exists("lock:optional") && locks.queue().counts().await.unwrap().due == 0
    })
    .await;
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
    let mut server = RedisServer::start_stock();
    let connected = manager(&server.url(), "one").await;
    let lazy = LockManager::connect_lazy(server.url()).unwrap();
    for locks in [&connected, &lazy] {
        assert_refused(locks, "--appendonly yes", &server).await;
        locks.lock("plain").run(async {}).await.unwrap();
        assert_eq!(locks.queue().counts().await.unwrap().due, 0);
    }
    follow_advice(&run_once(&lazy, "payment").await.unwrap_err(), &server);
    for locks in [&connected, &lazy] {
        assert_accepted(locks).await;
    }
    // This undoes the CONFIG SET.
    server.restart();
    for locks in [&connected, &lazy] {
        assert_refused(locks, "--appendonly yes", &server).await;
    }
}

#[tokio::test]
async fn server_that_loads_its_append_only_file_is_not_refused() {
    let server = RedisServer::start();
    let proxy_url = rewriting_proxy_url(&server, |reply| {
        let loading = reply.replace("\nloading:0", "\nloading:1");
        loading.replace("aof_enabled:1", "aof_enabled:0")
    });
    let error = LockManager::connect(proxy_url).await.unwrap_err();
    assert!(
        error.retry_after().is_some() && error.to_string().contains("loading"),
        "{error}"
    );
}

#[tokio::test]
async fn worker_warns_at_its_start_if_jobs_would_be_refused() {
    collector::install();
    let server = RedisServer::start_stock();
    let _worker = spawn(manager(&server.url(), "one").await.worker().run());
    let address = format!("127.0.0.1:{}", server.port());
    until_warning("the refusal", |text| {
        text.contains(&address) && text.contains("--appendonly yes")
    })
    .await;
}

#[tokio::test]
async fn guides_steps_for_stock_server_keep_its_data_through_restart() {
    let mut server = RedisServer::start_stock();
    // This makes the append-only file take half a second.
    server.cli(&["CONFIG", "SET", "rdb-key-save-delay", "500000"]);
    server.cli(&["SET", "cart", "3 books"]);
    let guide = include_str!("../../lock-runtime/src/guide/redis.md");
    let quoted = |start| Vec::from_iter(guide.split('`').filter(move |part| part.starts_with(start)));
    server.cli(&Vec::from_iter(quoted("CONFIG SET appendonly")[0].split(' ')));
    let awaited = quoted("aof_");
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
async fn server_that_lacks_info_is_accepted() {
    let server = RedisServer::start_with(|config| {
        config.set("appendonly", "no").set("rename-command", "INFO \"\"");
    });
    evict(&server);
    assert_accepted(&manager(&server.url(), "one").await).await;
}

#[tokio::test]
async fn user_without_info_gets_only_locks_and_one_warning() {
    collector::install();
    let server = RedisServer::start();
    server.user("locker", "secret", &["~lock:*", "&lock:*", "+@all", "-@dangerous"]);
    let locks = manager(&server.url_with("locker:secret@", ""), "one").await;
    assert_refused(&locks, "`+info`", &server).await;
    tokio::time::sleep(NEXT_LOOK).await;
    assert_acquires(&locks, "job").await;
    let mut warnings = collector::texts(Level::WARN);
    warnings.retain(|text| text.contains(&format!("127.0.0.1:{}", server.port())));
    assert!(
        matches!(&warnings[..], [one] if one.contains("`+info`")),
        "{warnings:?}"
    );

    server.cli(&["ACL", "SETUSER", "locker", "+info"]);
    assert_accepted(&locks).await;
}

#[tokio::test]
async fn replica_stands_in_for_append_only_file_only_on_managed_service() {
    let mut pair = Replication::start(0);
    turn_off_aof(&pair.master);
    let managed = manager(&pair.master.url_with(without_config(&pair.master), ""), "one").await;
    assert_refused(&managed, "replica", &pair.master).await;
    pair.attach(pair.master.port());
    assert_accepted(&managed).await;
    // Its replica would copy the empty database after a restart.
    let own = manager(&pair.master.url(), "two").await;
    assert_refused(&own, "--appendonly yes", &pair.master).await;
}

#[tokio::test]
async fn volatile_cluster_node_is_refused_for_its_own_keys() {
    let cluster = ClusterGroup::start();
    turn_off_aof(cluster.node(1));
    let lazy = LockManager::connect_lazy(cluster.url()).unwrap();
    run_once(&lazy, &key_on(&cluster, 0)).await.unwrap();
    let error = run_once(&lazy, &key_on(&cluster, 1)).await.unwrap_err();
    assert_refusal(&error, "--appendonly yes", cluster.node(1));
    follow_advice(&error, cluster.node(1));
    run_once(&lazy, &key_on(&cluster, 1)).await.unwrap();
}

#[tokio::test]
async fn promoted_node_of_managed_cluster_is_not_refused() {
    let mut cluster = ClusterGroup::with_replicas();
    cluster.nodes().iter().for_each(turn_off_aof);
    let logins = Vec::from_iter(cluster.nodes().iter().map(without_config));
    let locks = manager(&cluster.url_with(logins[0], ""), "one").await;
    let master = cluster.masters()[0];
    let key = key_on(&cluster, master);
    let slot = cluster.slot_of(&redis_key(&key));
    eventually("the manager has seen a replica", TIMEOUT, async || {
        run_once(&locks, &key).await.is_ok()
    })
    .await;
    cluster.kill(master);
    cluster.until_another_master_than(master, slot);
    eventually("the call succeeds", TIMEOUT, async || {
        let result = run_once(&locks, &key).await;
        assert!(!format!("{result:?}").contains("check_durability"), "{result:?}");
        result.is_ok()
    })
    .await;
}
