//! `redis+sentinel://`: a stale master is never written to.

use lock_tests::replication::role;
use lock_tests::{SentinelGroup, TIMEOUT, eventually, until_renewed};

use crate::support::{
    acquire_when_available, assert_acquires, assert_conflict_when_available, hold_with_fast_renewal, lock_keys,
    manager, two_managers,
};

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
    assert_eq!(
        role(&group.servers[0]),
        "master",
        "the stale master was demoted too early"
    );
    assert!(group.servers[0].keys().is_empty(), "{:?}", group.servers[0].keys());
}

#[tokio::test]
async fn lease_survives_hung_master_which_gets_no_later_writes() {
    let group = SentinelGroup::start();
    let [one, two] = two_managers(&group.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    eventually("the replica has the lock", TIMEOUT, async || {
        group.servers[1].exists("lock:job")
    })
    .await;
    group.servers[0].pause();
    assert_eq!(group.until_another_master_than(0), 1);
    until_renewed(guard.lease()).await;
    drop(acquire_when_available(&two, "another").await);
    group.servers[0].resume();
    // Both managers have moved on. The old master would accept any write that they still sent it.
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
    // The manager has not used its connection to the old master meanwhile, so the connection still
    // works.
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
    eventually("the replica has the lock", TIMEOUT, async || {
        group.servers[1].exists("lock:job")
    })
    .await;
    // In a manual failover, the connections to the old master stay open.
    eventually("the sentinel begins a failover", TIMEOUT, async || {
        group.sentinels[0]
            .try_cli(&["SENTINEL", "FAILOVER", "mymaster"])
            .is_ok()
    })
    .await;
    assert_eq!(group.until_another_master_than(0), 1);
    group.until_demoted(0);
    until_renewed(guard.lease()).await;
    drop(acquire_when_available(&two, "another").await);
    assert_conflict_when_available(&two, "job").await;
}
