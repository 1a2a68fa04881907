//! `holders`, `inspect` and `force_release` on several servers.

use lock_runtime::{Holder, LockManager};
use lock_tests::{ClusterGroup, RedlockGroup, SOON, SentinelGroup, TIMEOUT, eventually, spawn, within};

use crate::support::{assert_acquires, manager, sharded_server, two_managers, until_lock_is_on};

async fn holders(locks: &LockManager, prefix: &str) -> Vec<Holder> {
    let (mut listed, mut found) = (locks.holders(prefix), Vec::new());
    while let Some(holder) = within(SOON, "the next holder", listed.next()).await {
        found.push(holder.unwrap());
    }
    found.sort_by(|one, other| one.key().cmp(other.key()));
    found
}

/// Asserts that `holders` lists a lock's holder and the two processes that wait for it.
async fn assert_lists_holder_and_waiters(url: &str) {
    let [one, two] = two_managers(url).await;
    let (three, operator) = (manager(url, "three").await, manager(url, "operator").await);
    let guard = one.lock("order:42").name("ship").acquire().await.unwrap();
    let _other = one.lock("other").acquire().await.unwrap();
    let waiting = [two, three]
        .map(|locks| spawn(async move { drop(locks.lock("order:42").wait(TIMEOUT).acquire().await.unwrap()) }));
    eventually("two processes wait", TIMEOUT, async || {
        let holders = holders(&operator, "order:").await;
        let [holder] = &holders[..] else {
            panic!("{holders:?}");
        };
        assert_eq!(
            (holder.key().as_str(), holder.owner(), holder.function()),
            ("order:42", "one", "ship")
        );
        assert!(holder.since().unwrap().elapsed().unwrap() < TIMEOUT);
        holder.waiters() == 2
    })
    .await;
    guard.release().await.unwrap();
    for task in waiting {
        within(TIMEOUT, "the waiter", task).await.unwrap();
    }
}

#[tokio::test]
async fn operator_sees_holder_and_waiters_on_every_topology() {
    let (sentinels, cluster, redlock) = (SentinelGroup::start(), ClusterGroup::start(), RedlockGroup::start(3));
    for url in [sentinels.url(), cluster.url(), redlock.url()] {
        assert_lists_holder_and_waiters(&url).await;
    }
}

#[tokio::test]
async fn operator_inspects_and_force_releases_on_every_topology() {
    let (sharded, cluster, redlock) = (sharded_server(), ClusterGroup::start(), RedlockGroup::start(3));
    for url in [sharded.url(), cluster.url(), redlock.url()] {
        let [one, two] = two_managers(&url).await;
        for key in ["a", "b", "c"] {
            let _guard = one.lock(key).acquire().await.unwrap();
            assert_eq!(two.inspect(key).await.unwrap().expect(&url).owner(), "one");
            assert!(two.force_release(key).await.unwrap(), "{url}");
            assert!(two.inspect(key).await.unwrap().is_none(), "{url}");
            assert_acquires(&two, key).await;
        }
    }
}

#[tokio::test]
async fn holders_lists_locks_of_all_cluster_nodes() {
    let cluster = ClusterGroup::start();
    let locks = manager(&cluster.url(), "one").await;
    let mut guards = Vec::new();
    for number in 10..99 {
        guards.push(locks.lock(format!("order:{number}")).acquire().await.unwrap());
    }
    let listed = holders(&locks, "order:").await.into_iter();
    let listed: Vec<_> = listed.map(|holder| holder.key().to_string()).collect();
    assert_eq!(
        listed,
        (10..99).map(|number| format!("order:{number}")).collect::<Vec<_>>()
    );
}

#[tokio::test]
async fn redlock_holders_needs_majority_and_ignores_minority_keys() {
    let mut group = RedlockGroup::start(3);
    let locks = manager(&group.url(), "one").await;
    let _guard = locks.lock("job").acquire().await.unwrap();
    group.members[1].cli(&["SET", "lock:minority", "x", "PX", "60000"]);
    until_lock_is_on(&group, &[0, 1, 2]).await;
    assert!(locks.inspect("minority").await.unwrap().is_none());
    for away in [false, true] {
        if away {
            group.members[0].kill();
        }
        let holders = holders(&locks, "").await;
        assert_eq!(holders.len(), 1, "{holders:?}");
        assert_eq!(holders[0].key().as_str(), "job");
    }
    group.members[1].kill();
    let error = within(SOON * 5, "the error", locks.holders("").next()).await;
    assert!(error.unwrap().unwrap_err().is_unavailable());
}
