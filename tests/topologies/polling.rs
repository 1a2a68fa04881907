//! On every topology, a lost wake-up delays a waiter only until its next poll.

use std::time::Duration;

use lock_tests::{ClusterGroup, RedisServer, RedlockGroup, SOON, SentinelGroup, TIMEOUT, eventually, spawn, within};

use crate::support::{LONG, command_count, two_managers, until_subscribed};

/// The default backoff of at most 500 ms, plus an allowance for a busy machine.
const RECHECK: Duration = Duration::from_secs(3);

/// Deletes the lock without a wake-up, and asserts that its waiter still acquires it.
async fn assert_poll_finds_free_lock(url: String, servers: &[RedisServer], listeners: usize) {
    let [one, two] = two_managers(&url).await;
    // The ttl is so long that the holder sends no renewal, which could wake the waiter.
    let _holder = one.lock("job").ttl(LONG).acquire().await.unwrap();
    let waiter = spawn(two.lock("job").ttl(LONG).wait(LONG).acquire());
    until_subscribed(servers, "job", listeners).await;
    // Skip the polls that follow a new subscription, so that only the backoff timer remains.
    let (before, rechecks) = (command_count(servers, "evalsha"), 8 * listeners);
    eventually("the waiter polls", TIMEOUT, async || {
        command_count(servers, "evalsha") >= before + rechecks
    })
    .await;
    for server in servers {
        // The command fails on a replica, and on a node that does not own the slot.
        let _elsewhere = server.try_cli(&["DEL", "lock:job"]);
    }
    let guard = within(RECHECK, &url, waiter).await.unwrap().unwrap();
    within(SOON, "release", guard.release()).await.unwrap();
}

#[tokio::test]
async fn poll_finds_silently_deleted_lock_on_every_topology() {
    let (sentinels, cluster, redlock) = (SentinelGroup::start(), ClusterGroup::start(), RedlockGroup::start(3));
    tokio::join!(
        assert_poll_finds_free_lock(sentinels.url(), &sentinels.servers, 1),
        assert_poll_finds_free_lock(cluster.url(), cluster.nodes(), 1),
        assert_poll_finds_free_lock(redlock.url(), &redlock.members, 3),
    );
}
