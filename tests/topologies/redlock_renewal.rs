//! `redlock://`: a lease is renewed by a majority, and lost on time without one.

use std::time::{Duration, Instant};

use lock_runtime::LostReason;
use lock_tests::{RedisServer, RedlockGroup, SOON, TIMEOUT, eventually, until_renewed};

use crate::support::{
    CALL_LIMIT, LONG, assert_conflict, assert_lost, hold_with_fast_renewal, manager, two_managers, until_lock_is_on,
    until_no_lock_is_left, until_not_renewed_for,
};

#[tokio::test]
async fn lease_is_renewed_while_minority_is_dead_or_hung() {
    let mut group = RedlockGroup::start(5);
    let [one, two] = two_managers(&group.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    group.members[0].kill();
    group.members[1].pause();
    until_renewed(guard.lease()).await;
    assert_conflict(&two, "job").await;
}

#[tokio::test]
async fn short_lease_outlives_its_ttl_while_minority_hangs() {
    let group = RedlockGroup::start(3);
    let manager = manager(&group.url(), "one").await;
    let ttl = Duration::from_secs(2);
    let guard = manager.lock("job").ttl(ttl).acquire().await.unwrap();
    group.members[2].pause();
    let start = Instant::now();
    eventually("two ttls have passed", TIMEOUT, async || {
        guard.lease().ensure_held().unwrap();
        start.elapsed() > ttl * 2
    })
    .await;
}

#[tokio::test]
async fn failed_renewals_do_not_end_valid_lease() {
    let group = RedlockGroup::start(3);
    let manager = manager(&group.url(), "one").await;
    let guard = hold_with_fast_renewal(&manager, "job").await;
    group.members[0].pause();
    group.members[1].pause();
    until_not_renewed_for(guard.lease(), Duration::from_secs(2)).await;
    guard.lease().ensure_held().unwrap();
    group.members[0].resume();
    group.members[1].resume();
    until_renewed(guard.lease()).await;
}

#[tokio::test]
async fn lease_expires_on_time_without_majority() {
    // The drift allowance of this ttl (62 ms) covers the delays of a busy machine.
    let ttl = Duration::from_secs(6);
    let check = async |fault: fn(&mut RedisServer)| {
        let mut group = RedlockGroup::start(3);
        let manager = manager(&group.url(), "one").await;
        let guard = manager.lock("job").ttl(ttl).acquire().await.unwrap();
        let acquired = Instant::now();
        group.members[..2].iter_mut().for_each(fault);
        assert_eq!(assert_lost(&guard, ttl).await, LostReason::Expired);
        let held = acquired.elapsed();
        assert!(held >= ttl / 2, "lost after only {held:?}");
    };
    check(RedisServer::kill).await;
    check(|server| server.pause()).await;
}

#[tokio::test]
async fn lease_is_missing_when_majority_loses_key() {
    let group = RedlockGroup::start(3);
    let manager = manager(&group.url(), "one").await;
    // Renew rarely, so that one renewal finds both keys missing.
    let request = manager.lock("job").ttl(LONG).renew_every(SOON);
    let guard = request.acquire().await.unwrap();
    until_lock_is_on(&group, &[0, 1, 2]).await;
    for member in &group.members[..2] {
        member.cli(&["DEL", "lock:job"]);
    }
    assert_eq!(assert_lost(&guard, CALL_LIMIT).await, LostReason::Missing);
    drop(guard);
    until_no_lock_is_left(&group.members).await;
}

#[tokio::test]
async fn lease_is_taken_when_other_client_has_majority() {
    let group = RedlockGroup::start(3);
    let manager = manager(&group.url(), "one").await;
    let guard = hold_with_fast_renewal(&manager, "job").await;
    for member in &group.members[1..] {
        member.cli(&["SET", "lock:job", "foreign", "PX", "600000"]);
    }
    assert_eq!(assert_lost(&guard, CALL_LIMIT).await, LostReason::Taken);
    drop(guard);
    until_lock_is_on(&group, &[1, 2]).await;
    assert_eq!(group.members[1].get("lock:job").as_deref(), Some("foreign"));
}

#[tokio::test]
async fn lease_survives_key_loss_on_each_server_in_turn() {
    let group = RedlockGroup::start(3);
    let [one, two] = two_managers(&group.url()).await;
    let guard = hold_with_fast_renewal(&one, "job").await;
    let fence = guard.fence();
    for member in &group.members {
        until_lock_is_on(&group, &[0, 1, 2]).await;
        member.cli(&["DEL", "lock:job"]);
        until_renewed(guard.lease()).await;
    }
    assert_eq!(guard.lease().fence(), fence);
    assert_conflict(&two, "job").await;
    guard.release().await.unwrap();
    until_no_lock_is_left(&group.members).await;
}

#[tokio::test]
async fn renewal_restores_key_on_slowest_server() {
    let group = RedlockGroup::behind_proxies(3);
    group.proxy(1).set_rtt(Duration::from_millis(50));
    let locks = manager(&group.url(), "one").await;
    let request = locks.lock("job").renew_every(Duration::from_millis(200));
    let _guard = request.acquire().await.unwrap();
    until_lock_is_on(&group, &[0, 1, 2]).await;
    group.members[1].cli(&["DEL", "lock:job"]);
    until_lock_is_on(&group, &[0, 1, 2]).await;
}
