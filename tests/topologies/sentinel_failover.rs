//! `redis+sentinel://`: locks during a failover, after which the old master must get no more
//! writes.

use std::time::Duration;

use lock_runtime::LostReason;
use lock_tests::replication::role;
use lock_tests::sentinel_group::SentinelSetup;
use lock_tests::{SentinelGroup, TIMEOUT, eventually, until_renewed, within};

use crate::support::{
    CALL_LIMIT, LONG, acquire_when_available, assert_acquires, assert_conflict_when_available, assert_lost,
    assert_unavailable, hold_with_fast_renewal, lock_keys, manager, next_fence, start_waiter, two_managers,
    until_subscribed,
};

/// Waits until the replica has the lock.
async fn until_replicated(group: &SentinelGroup, replica: usize) {
    eventually("the replica has the lock", TIMEOUT, async || {
        group.servers[replica].exists("lock:job")
    })
    .await;
}

#[tokio::test]
async fn replicated_lease_survives_killed_master() {
    let mut group = SentinelGroup::start_with(SentinelSetup {
        replicas: Some(2),
        sentinels: Some(3),
        ..SentinelSetup::default()
    });
    let [one, two] = two_managers(&group.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    until_replicated(&group, 1).await;
    until_replicated(&group, 2).await;
    let new = group.fail_over();
    until_renewed(guard.lease()).await;
    assert!(group.servers[new].exists("lock:job"));
    assert_conflict_when_available(&two, "job").await;
    within(CALL_LIMIT, "release", guard.release()).await.unwrap();
    assert_acquires(&two, "job").await;
}

#[tokio::test]
async fn unreplicated_lease_is_lost_and_not_recreated() {
    let mut group = SentinelGroup::start();
    let [one, two] = two_managers(&group.url()).await;
    group.cut_off(1);
    let guard = hold_with_fast_renewal(&one, "job").await;
    assert_eq!(group.fail_over(), 1);
    assert_eq!(assert_lost(&guard, TIMEOUT).await, LostReason::Missing);
    assert!(lock_keys(&group.servers[1]).is_empty(), "the lock was recreated");
    let next = acquire_when_available(&two, "job").await;
    assert!(next.fence() > guard.fence());
    drop(guard);
    one.shutdown(CALL_LIMIT).await;
    next.lease().ensure_held().unwrap();
    assert_eq!(lock_keys(&group.servers[1]), ["lock:job"]);
}

#[tokio::test]
async fn failover_triggers_check_of_rarely_renewed_lease() {
    let mut group = SentinelGroup::start();
    let one = manager(&group.url(), "one").await;
    group.cut_off(1);
    let hour = Duration::from_secs(3600);
    let rarely = one.lock("job").ttl(hour).acquire().await.unwrap();
    assert_eq!(group.fail_over(), 1);
    // No other request goes to the new master, so only the failover can trigger this renewal.
    assert_eq!(assert_lost(&rarely, TIMEOUT).await, LostReason::Missing);
}

#[tokio::test]
async fn calls_are_unavailable_until_new_master_is_elected() {
    let mut group = SentinelGroup::start();
    let manager = manager(&group.url(), "one").await;
    assert_acquires(&manager, "job").await;
    // Pause the sentinel, so that no new master is elected.
    group.sentinels[0].pause();
    group.servers[0].kill();
    assert_unavailable(&manager, "job").await;
    group.sentinels[0].resume();
    assert_eq!(group.until_another_master_than(0), 1);
    let guard = acquire_when_available(&manager, "job").await;
    assert_eq!(lock_keys(&group.servers[1]), ["lock:job"]);
    within(CALL_LIMIT, "release", guard.release()).await.unwrap();
}

#[tokio::test]
async fn fences_increase_across_failover_to_replica_without_counter() {
    let mut group = SentinelGroup::start();
    let manager = manager(&group.url(), "one").await;
    group.cut_off(1);
    let before = next_fence(&manager).await;
    assert_eq!(group.fail_over(), 1);
    assert!(next_fence(&manager).await > before);
}

#[tokio::test]
async fn release_on_new_master_wakes_waiter() {
    let mut group = SentinelGroup::start();
    let [one, two] = two_managers(&group.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    let waiter = start_waiter(&two, "job");
    until_subscribed(&group.servers[..1], "job", 1).await;
    until_replicated(&group, 1).await;
    assert_eq!(group.fail_over(), 1);
    until_subscribed(&group.servers[1..], "job", 1).await;
    until_renewed(guard.lease()).await;
    guard.release().await.unwrap();
    drop(within(CALL_LIMIT, "the waiter", waiter).await.unwrap().unwrap());
}

#[tokio::test]
async fn failed_release_is_retried_on_new_master() {
    let mut group = SentinelGroup::start();
    let manager = manager(&group.url(), "one").await;
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    until_replicated(&group, 1).await;
    group.servers[0].kill();
    drop(guard);
    assert_eq!(group.until_another_master_than(0), 1);
    eventually("the lock is free", TIMEOUT, async || {
        lock_keys(&group.servers[1]).is_empty()
    })
    .await;
}

#[tokio::test]
async fn restarted_stale_master_gets_no_writes() {
    let mut group = SentinelGroup::start();
    let manager = manager(&group.url(), "one").await;
    assert_acquires(&manager, "before").await;
    assert_eq!(group.fail_over(), 1);
    group.restart_as_stale_master(0);
    for number in 0..5 {
        let guard = acquire_when_available(&manager, &format!("job:{number}")).await;
        assert!(lock_keys(&group.servers[0]).is_empty());
        assert_eq!(lock_keys(&group.servers[1]).len(), 1);
        guard.release().await.unwrap();
    }
    assert_eq!(role(&group.servers[0]), "master", "demoted too early");
    assert!(group.servers[0].keys().is_empty(), "{:?}", group.servers[0].keys());
}

#[tokio::test]
async fn lease_and_writes_move_to_new_master_after_hang() {
    let group = SentinelGroup::start();
    let [one, two] = two_managers(&group.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    until_replicated(&group, 1).await;
    group.servers[0].pause();
    assert_eq!(group.until_another_master_than(0), 1);
    until_renewed(guard.lease()).await;
    drop(acquire_when_available(&two, "another").await);
    group.servers[0].resume();
    // The old master would still accept writes, so both managers must avoid it.
    for manager in [&one, &two] {
        let guard = acquire_when_available(manager, "after").await;
        assert!(!group.servers[0].exists("lock:after"));
        guard.release().await.unwrap();
    }
    until_renewed(guard.lease()).await;
    assert_conflict_when_available(&two, "job").await;
}

#[tokio::test]
async fn idle_manager_moves_to_new_master() {
    let group = SentinelGroup::start();
    let manager = manager(&group.url(), "one").await;
    assert_acquires(&manager, "before").await;
    group.servers[0].pause();
    assert_eq!(group.until_another_master_than(0), 1);
    // The manager was idle during the pause, so its connection to the old master is still open.
    group.servers[0].resume();
    eventually("locks are on the new master", TIMEOUT, async || {
        let guard = acquire_when_available(&manager, "job").await;
        let right = group.servers[1].exists("lock:job");
        // A lock on the old master may vanish with that server's data, so the release may fail.
        drop(guard.release().await);
        right
    })
    .await;
    for number in 0..5 {
        let key = format!("job:{number}");
        let guard = acquire_when_available(&manager, &key).await;
        assert!(!group.servers[0].exists(&format!("lock:{key}")));
        assert!(group.servers[1].exists(&format!("lock:{key}")));
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn manager_leaves_demoted_master_after_readonly_error() {
    let group = SentinelGroup::start();
    let [one, two] = two_managers(&group.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    until_replicated(&group, 1).await;
    // In a manual failover, the connections to the old master stay open.
    eventually("the sentinel begins a failover", TIMEOUT, async || {
        group.begin_failover_from(0)
    })
    .await;
    assert_eq!(group.until_another_master_than(0), 1);
    group.until_demoted(0);
    until_renewed(guard.lease()).await;
    drop(acquire_when_available(&two, "another").await);
    assert_conflict_when_available(&two, "job").await;
}
