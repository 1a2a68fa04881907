//! `redis+cluster://`: locks while a node is down or a master fails over.

use lock_tests::{ClusterGroup, TIMEOUT, eventually, until_renewed, within};

use crate::support::{
    CALL_LIMIT, acquire_when_available, assert_acquires, assert_conflict, assert_conflict_when_available,
    assert_not_granted, hold_with_fast_renewal, key_on, two_managers,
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
async fn replicated_lease_survives_killed_master() {
    let mut cluster = ClusterGroup::with_replicas();
    let [one, two] = two_managers(&cluster.url()).await;
    let slot = cluster.slot_of(LOCK);
    let old = cluster.master_of(slot);
    let guard = hold_with_fast_renewal(&one, "job").await;
    until_replicated(&cluster, old).await;
    cluster.kill(old);
    assert_not_granted(&two, "job").await;
    let new = cluster.until_another_master_than(old, slot);
    until_renewed(guard.lease()).await;
    assert_conflict_when_available(&two, "job").await;
    let fence = guard.fence();
    within(CALL_LIMIT, "release", guard.release()).await.unwrap();
    let next = acquire_when_available(&two, "job").await;
    assert!(next.fence() > fence);
    assert!(cluster.node(new).exists(LOCK));
}

#[tokio::test]
async fn replicated_lease_survives_hung_master() {
    let mut cluster = ClusterGroup::with_replicas();
    let [one, two] = two_managers(&cluster.url()).await;
    let slot = cluster.slot_of(LOCK);
    let old = cluster.master_of(slot);
    let guard = hold_with_fast_renewal(&one, "job").await;
    until_replicated(&cluster, old).await;
    cluster.pause(old);
    assert_not_granted(&two, "job").await;
    let _new = cluster.until_another_master_than(old, slot);
    until_renewed(guard.lease()).await;
    cluster.resume(old);
    until_renewed(guard.lease()).await;
    assert_conflict_when_available(&two, "job").await;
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
async fn locks_work_after_only_seed_node_dies() {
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
