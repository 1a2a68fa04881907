//! A master that is cut off confirms nothing, because its replica may have been promoted.
//!
//! For the master and its clients, a killed process looks like a partition that closes connections,
//! and a paused one like a partition that drops packets.

use std::time::Duration;

use futures_util::future::{join, join_all};
use lock_runtime::LockManager;
use lock_tests::common::ms;
use lock_tests::sentinel_group::{SERVICE, SentinelSetup};
use lock_tests::{ClusterGroup, RedisServer, SentinelGroup};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::support::{acquire_when_available, calls_during, enqueue, key_on, manager};

/// Longer than a manager waits for a replica that has disconnected.
const SHORT_PARTITION: Duration = Duration::from_secs(3);
/// Longer than a manager waits for a replica that is silent.
const LONG_PARTITION: Duration = Duration::from_secs(15);

/// Asserts that neither the `running` manager nor a new one with `url` gets a job or a lock on `key`
/// confirmed. The new ones start at all stages of the partition.
async fn assert_nothing_is_confirmed(running: &LockManager, url: &str, key: &str, partition: Duration) {
    let start = Instant::now();
    let end = start + partition;
    let assert_fails = async |who: &str, locks: &LockManager| {
        let grant = async {
            let guard = locks.lock(key).try_acquire().await.ok().flatten();
            assert!(guard.is_none(), "{who} got a lock after {:?}", start.elapsed());
        };
        let job = async {
            let job = enqueue(locks).await;
            assert!(job.is_err(), "{who} stored a job after {:?}", start.elapsed());
        };
        let _may_still_wait = timeout_at(end, join(grant, job)).await;
    };
    let calls = async |_| {
        let new = LockManager::connect_lazy(url).unwrap();
        let managers = [("the running manager", running), ("a new manager", &new)];
        join_all(managers.map(|(who, locks)| assert_fails(who, locks))).await;
    };
    calls_during(sleep_until(end), ms(1_000), calls).await;
}

/// Only the first sentinel stays on the master's side. The running manager lists the other two.
async fn cut_off_with_minority_sentinel(cut: fn(&mut RedisServer), partition: Duration) {
    let mut group = SentinelGroup::start_with(SentinelSetup {
        sentinels: Some(3),
        ..SentinelSetup::default()
    });
    let [second, third] = [1, 2].map(|number| group.sentinels[number].port());
    let majority = format!("redis+sentinel://127.0.0.1:{second},127.0.0.1:{third}/{SERVICE}");
    let locks = manager(&majority, "one").await;
    enqueue(&locks).await.unwrap();
    group.sentinels[1..].iter_mut().for_each(cut);
    cut(&mut group.servers[1]);
    assert_nothing_is_confirmed(&locks, &group.url(), "job", partition).await;
}

#[tokio::test]
async fn master_whose_replica_and_sentinels_have_disconnected_confirms_nothing() {
    cut_off_with_minority_sentinel(RedisServer::kill, SHORT_PARTITION).await;
}

#[tokio::test]
async fn master_whose_replica_and_sentinels_are_silent_confirms_nothing() {
    cut_off_with_minority_sentinel(|server| server.pause(), LONG_PARTITION).await;
}

async fn cut_off_from_cluster(cut: fn(&mut ClusterGroup, usize), partition: Duration) {
    let mut cluster = ClusterGroup::with_replicas();
    let master = cluster.node_of("{queue:lock:}");
    // This is the default. The master accepts writes for that long.
    cluster
        .node(master)
        .cli(&["CONFIG", "SET", "cluster-node-timeout", "15000"]);
    let url = format!("redis+cluster://127.0.0.1:{}", cluster.node(master).port());
    let key = key_on(&cluster, master);
    let locks = manager(&url, "one").await;
    acquire_when_available(&locks, &key).await.release().await.unwrap();
    for node in (0..cluster.nodes().len()).filter(|node| *node != master) {
        cut(&mut cluster, node);
    }
    assert_nothing_is_confirmed(&locks, &url, &key, partition).await;
}

#[tokio::test]
async fn cluster_master_whose_peers_have_disconnected_confirms_nothing() {
    cut_off_from_cluster(ClusterGroup::kill, SHORT_PARTITION).await;
}

#[tokio::test]
async fn cluster_master_whose_peers_are_silent_confirms_nothing() {
    cut_off_from_cluster(ClusterGroup::pause, LONG_PARTITION).await;
}
