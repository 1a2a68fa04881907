//! `redlock://`: a server that lost its locks does not vote until all of them have expired.

use std::time::{Duration, Instant};

use lock_runtime::{LockGuard, LockManager};
use lock_tests::{RedlockGroup, TIMEOUT, eventually, until_renewed, within};

use crate::support::{
    CALL_LIMIT, LONG, acquire_when_available, assert_acquires, assert_not_granted, assert_unavailable, next_fence,
    two_managers,
};

/// The longest ttl in the tests that measure when a restarted server votes again.
const TTL: Duration = Duration::from_secs(2);
/// The longest ttl in the other tests, which only wait until a restarted server votes again.
const SHORT: Duration = Duration::from_secs(1);

async fn with_ttl(group: &RedlockGroup, ttl: Duration) -> LockManager {
    let builder = LockManager::builder().url(group.url()).default_ttl(ttl);
    let manager = builder.connect().await.unwrap();
    assert_acquires(&manager, "warm-up").await;
    manager
}

/// Acquires `job` on the first two servers, then cuts off the first and restarts the second. The
/// second and the third would now form a majority without the lock.
async fn hold_and_lose_majority(holder: &LockManager, group: &mut RedlockGroup) -> LockGuard {
    cut_off(group, 2);
    let guard = holder.lock("job").ttl(LONG).never_renew().acquire().await.unwrap();
    group.members[1].restart();
    cut_off(group, 0);
    group.proxy(2).refuse(false);
    guard
}

/// Makes the server unreachable.
fn cut_off(group: &RedlockGroup, member: usize) {
    group.proxy(member).refuse(true);
    group.proxy(member).cut();
}

#[tokio::test]
async fn new_servers_grant_first_lock_after_connect_lazy() {
    let group = RedlockGroup::start(3);
    let manager = LockManager::connect_lazy(group.url()).unwrap();
    let _guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
}

#[tokio::test]
async fn call_before_new_servers_are_reachable_does_not_delay_their_votes() {
    let group = RedlockGroup::behind_proxies(3);
    let builder = LockManager::builder().url(group.url()).default_ttl(LONG);
    let manager = builder.connect_lazy().unwrap();
    for member in 0..3 {
        cut_off(&group, member);
    }
    assert_unavailable(&manager, "job").await;
    for member in 0..3 {
        group.proxy(member).refuse(false);
    }
    let _guard = acquire_when_available(&manager, "job").await;
}

#[tokio::test]
async fn manager_remembers_ttl_that_all_servers_have_lost() {
    let mut group = RedlockGroup::start(3);
    let manager = LockManager::connect_lazy(group.url()).unwrap();
    let _guard = manager.lock("job").ttl(LONG).never_renew().acquire().await.unwrap();
    for member in &mut group.members {
        member.kill();
    }
    for member in &mut group.members {
        member.restart();
    }
    eventually("the servers are barred from voting", TIMEOUT, async || {
        let error = assert_unavailable(&manager, "job").await;
        error.to_string().contains("may have forgotten locks")
    })
    .await;
}

#[tokio::test]
async fn restarted_server_does_not_help_grant_held_lock() {
    let mut group = RedlockGroup::behind_proxies(3);
    let [one, two] = two_managers(&group.url()).await;
    until_all_vote(&one, &group).await;
    assert_acquires(&two, "warm-up").await;
    let guard = hold_and_lose_majority(&one, &mut group).await;
    assert_not_granted(&two, "job").await;
    guard.lease().ensure_held().unwrap();
}

#[tokio::test]
async fn new_manager_also_ignores_vote_of_restarted_server() {
    let mut group = RedlockGroup::behind_proxies(3);
    let [one, _] = two_managers(&group.url()).await;
    until_all_vote(&one, &group).await;
    let guard = hold_and_lose_majority(&one, &mut group).await;
    let connecting = LockManager::connect(group.url());
    match within(CALL_LIMIT, "connect", connecting).await {
        Ok(newcomer) => _ = assert_not_granted(&newcomer, "job").await,
        Err(error) => assert!(error.is_unavailable(), "{error:?}"),
    }
    guard.lease().ensure_held().unwrap();
}

#[tokio::test]
async fn server_restored_from_old_snapshot_does_not_vote() {
    let mut group = RedlockGroup::behind_proxies(3);
    let [one, two] = two_managers(&group.url()).await;
    until_all_vote(&one, &group).await;
    assert_acquires(&two, "warm-up").await;
    let snapshot = ["lock:distributed-lock:voter", "lock:distributed-lock:longest-ttl"];
    let snapshot = snapshot.map(|key| (key, group.members[1].get(key).unwrap()));
    let guard = hold_and_lose_majority(&one, &mut group).await;
    for (key, value) in &snapshot {
        group.members[1].cli(&["SET", key, value]);
    }
    // The manager checks again each second whether a server may vote.
    let asked_again = Instant::now() + Duration::from_millis(1_500);
    while Instant::now() < asked_again {
        assert_not_granted(&two, "job").await;
    }
    guard.lease().ensure_held().unwrap();
}

async fn until_all_vote(manager: &LockManager, group: &RedlockGroup) {
    eventually("all members have voted", TIMEOUT, async || {
        assert_acquires(manager, "warm-up").await;
        group.with_key("lock:distributed-lock:voter").len() == group.members.len()
    })
    .await;
}

#[tokio::test]
async fn majority_of_empty_servers_does_not_grant_held_lock() {
    let mut group = RedlockGroup::start(3);
    group.members[2].kill();
    // A new server waits for the default ttl if too few others reply.
    let one = LockManager::builder().url(group.url()).default_ttl(SHORT);
    let one = within(CALL_LIMIT, "connect", one.connect()).await.unwrap();
    acquire_when_available(&one, "warm-up").await.release().await.unwrap();
    let guard = one.lock("job").ttl(LONG).never_renew().acquire().await.unwrap();
    // The server that kept its data does not reply; the others look like a new group.
    group.members[0].pause();
    group.members[1].restart();
    group.members[2].restart();
    let newcomer = LockManager::builder().url(group.url()).default_ttl(LONG).connect();
    if let Ok(newcomer) = within(CALL_LIMIT, "connect", newcomer).await {
        assert_not_granted(&newcomer, "job").await;
        guard.lease().ensure_held().unwrap();
    }
}

#[tokio::test]
async fn restarted_server_votes_only_after_longest_ttl() {
    let mut group = RedlockGroup::start(3);
    let manager = with_ttl(&group, TTL).await;
    let restarted = Instant::now();
    group.members[1].restart();
    group.members[0].kill();
    let guard = acquire_when_available(&manager, "job").await;
    let age = restarted.elapsed();
    assert!(age >= TTL, "the server voted after {age:?}, the longest ttl is {TTL:?}");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn restarted_server_gets_key_back_after_longest_ttl() {
    let mut group = RedlockGroup::start(3);
    let manager = with_ttl(&group, TTL).await;
    let guard = manager.lock("job").acquire().await.unwrap();
    let restarted = Instant::now();
    group.members[1].restart();
    eventually("the restarted server has the key", TIMEOUT, async || {
        guard.lease().ensure_held().unwrap();
        group.with_key("lock:job") == [0, 1, 2]
    })
    .await;
    let age = restarted.elapsed();
    assert!(age >= TTL, "the server got the key after only {age:?}");
    until_renewed(guard.lease()).await;
}

#[tokio::test]
async fn fences_increase_across_restart_of_every_server() {
    let mut group = RedlockGroup::start(3);
    let manager = with_ttl(&group, SHORT).await;
    let ahead = next_fence(&manager).await + 3_600_000_000;
    group.members[0].cli(&["SET", "lock:distributed-lock:fence", &ahead.to_string()]);
    group.members[2].pause();
    let mut last = next_fence(&manager).await;
    group.members[2].resume();
    for member in 0..3 {
        group.members[member].restart();
        // The server votes again only after it has received the others' counter.
        eventually("the counter has caught up", TIMEOUT, async || {
            assert_acquires(&manager, "another").await;
            let counter = group.members[member].get("lock:distributed-lock:fence");
            counter.is_some_and(|counter| counter.parse::<u64>().unwrap() > ahead)
        })
        .await;
        let fence = next_fence(&manager).await;
        assert!(fence > last, "{fence} after {last}");
        last = fence;
    }
}
