//! On every topology, a lost wake-up only delays a waiter until its next re-check.

use std::time::Duration;

use lock_tests::{ClusterGroup, RedisServer, RedlockGroup, SOON, SentinelGroup, TIMEOUT, eventually, spawn, within};

use crate::support::{LONG, command_count, two_managers, until_subscribed};

/// The longest pause between two looks by default, half a second, and room for a loaded machine.
const RECHECK: Duration = Duration::from_secs(3);

/// The lock is deleted where it is, of which nobody tells those who wait for it.
async fn assert_poll_finds_free_lock(url: &str, servers: &[RedisServer], listeners: usize) {
    let [one, two] = two_managers(url).await;
    // Renewed so seldom that its holder says nothing about it either.
    let _holder = one.lock("job").ttl(LONG).acquire().await.unwrap();
    let waiter = spawn(two.lock("job").ttl(LONG).wait(LONG).acquire());
    until_subscribed(servers, "job", listeners).await;
    // By itself, long after the last subscription was a reason to look.
    let (before, rechecks) = (command_count(servers, "evalsha"), 8 * listeners);
    eventually("it looks again and again", TIMEOUT, async || {
        command_count(servers, "evalsha") >= before + rechecks
    })
    .await;
    for server in servers {
        // Not of a node that would send us elsewhere, nor of a replica.
        let _elsewhere = server.try_cli(&["DEL", "lock:job"]);
    }
    let guard = within(RECHECK, "the next look", waiter).await.unwrap().unwrap();
    within(SOON, "release", guard.release()).await.unwrap();
}

#[tokio::test]
async fn poll_finds_silently_deleted_lock_on_sentinel() {
    let group = SentinelGroup::start();
    assert_poll_finds_free_lock(&group.url(), &group.servers, 1).await;
}

#[tokio::test]
async fn poll_finds_silently_deleted_lock_on_cluster() {
    let cluster = ClusterGroup::start();
    assert_poll_finds_free_lock(&cluster.url(), cluster.nodes(), 1).await;
}

#[tokio::test]
async fn poll_finds_silently_deleted_lock_on_redlock() {
    let group = RedlockGroup::start(3);
    assert_poll_finds_free_lock(&group.url(), &group.members, 3).await;
}
