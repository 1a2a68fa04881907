//! `redis+cluster://`: locks while a node is down or a master fails over.

use std::time::Duration;

use futures_util::future::join_all;
use lock_tests::{ClusterGroup, TIMEOUT, eventually, spawn, until_renewed, within};

use crate::support::{
    CALL_LIMIT, LONG, acquire_when_available, assert_acquires, assert_conflict, assert_conflict_when_available,
    assert_not_granted, hold_with_fast_renewal, key_on, manager, redis_key, two_managers,
};

const LOCK: &str = "lock:job";

/// Waits until the replica of this node has the lock.
async fn until_replicated(cluster: &ClusterGroup, node: usize) {
    eventually("the replica has the lock", TIMEOUT, async || {
        cluster.node(node + 3).keys().iter().any(|key| key == LOCK)
    })
    .await;
}

#[tokio::test]
async fn replicated_lease_survives_killed_or_hung_master() {
    for is_killed in [true, false] {
        let mut cluster = ClusterGroup::with_replicas();
        let [one, two] = two_managers(&cluster.url()).await;
        let (slot, old) = (cluster.slot_of(LOCK), cluster.node_of(LOCK));
        let guard = hold_with_fast_renewal(&one, "job").await;
        until_replicated(&cluster, old).await;
        if is_killed {
            cluster.kill(old);
        } else {
            cluster.pause(old);
        }
        assert_not_granted(&two, "job").await;
        let new = cluster.until_another_master_than(old, slot);
        until_renewed(guard.lease()).await;
        if !is_killed {
            cluster.resume(old);
            until_renewed(guard.lease()).await;
        }
        assert_conflict_when_available(&two, "job").await;
        let fence = guard.fence();
        within(CALL_LIMIT, "release", guard.release()).await.unwrap();
        let next = acquire_when_available(&two, "job").await;
        assert!(next.fence() > fence);
        assert!(cluster.node(new).exists(LOCK));
    }
}

#[tokio::test]
async fn replicated_lease_survives_manual_failover() {
    let cluster = ClusterGroup::with_replicas();
    let [one, two] = two_managers(&cluster.url()).await;
    let old = cluster.node_of(LOCK);
    let guard = hold_with_fast_renewal(&one, "job").await;
    until_replicated(&cluster, old).await;
    cluster.hand_off_to(old + 3);
    until_renewed(guard.lease()).await;
    assert_conflict_when_available(&two, "job").await;
    within(CALL_LIMIT, "release", guard.release()).await.unwrap();
    assert_acquires(&two, "job").await;
}

#[tokio::test]
async fn leases_on_other_masters_are_renewed_during_failover() {
    let mut cluster = ClusterGroup::with_replicas();
    let [one, two] = two_managers(&cluster.url()).await;
    let key = key_on(&cluster, 1);
    let guard = hold_with_fast_renewal(&one, &key).await;
    let slot = cluster.slot_of(&cluster.key_on(0, ""));
    cluster.kill(0);
    until_renewed(guard.lease()).await;
    assert_conflict(&two, &key).await;
    let _new = cluster.until_another_master_than(0, slot);
    until_renewed(guard.lease()).await;
}

#[tokio::test]
async fn locks_work_after_sole_seed_node_dies() {
    let mut cluster = ClusterGroup::with_replicas();
    let url = format!("redis+cluster://127.0.0.1:{}", cluster.node(0).port());
    let [one, two] = two_managers(&url).await;
    let slot = cluster.slot_of(&cluster.key_on(0, ""));
    cluster.kill(0);
    let _new = cluster.until_another_master_than(0, slot);
    for number in 0..6 {
        let key = format!("job:{number}");
        let guard = acquire_when_available(&one, &key).await;
        assert_conflict_when_available(&two, &key).await;
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn leases_on_healthy_nodes_survive_dead_or_hung_node() {
    let check = async |hangs: bool| {
        let cluster = ClusterGroup::behind_proxies();
        let locks = manager(&cluster.url(), "one").await;
        let keys: Vec<_> = (0..90).map(|number| format!("job:{number}")).collect();
        let acquire = |key| locks.lock(key).ttl(Duration::from_secs(4)).acquire();
        let guards = join_all(keys.iter().map(acquire)).await.into_iter().map(Result::unwrap);
        let guards: Vec<_> = guards.collect();
        if hangs {
            cluster.proxy(2).freeze();
        } else {
            cluster.proxy(2).refuse(true);
            cluster.proxy(2).cut();
        }
        let on_third = cluster.node(2).keys();
        let is_affected =
            |guard: &&lock_runtime::LockGuard| on_third.contains(&redis_key(guard.lease().key().as_str()));
        let (affected, healthy): (Vec<_>, Vec<_>) = guards.iter().partition(is_affected);
        assert!(affected.len() > 10 && healthy.len() > 40);
        let losses = affected.iter().map(|guard| guard.lease().lost());
        within(TIMEOUT, "the losses", join_all(losses)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(healthy.iter().all(|guard| guard.lease().is_held()), "hangs: {hangs}");
    };
    check(true).await;
    check(false).await;
}

#[tokio::test]
async fn multi_key_call_frees_key_while_other_node_hangs() {
    let cluster = ClusterGroup::behind_proxies();
    let locks = manager(&cluster.url(), "one").await;
    let [live, dead] = [0, 2].map(|node| cluster.key_on(node, "lock:job").replacen("lock:", "", 1));
    assert_acquires(&locks, &dead).await;
    cluster.proxy(2).freeze();
    let _call = spawn(locks.lock_all([&live, &dead]).ttl(LONG).wait(LONG).acquire());
    let is_held = || cluster.node(0).exists(&redis_key(&live));
    eventually("the call takes the key", TIMEOUT, async || is_held()).await;
    eventually("the call frees it", Duration::from_secs(3), async || !is_held()).await;
}
