//! Routine events around a healthy master, which must cost no lease and fail no call.

use std::time::Duration;

use lock_runtime::{LockGuard, LockManager};
use lock_tests::common::ms;
use lock_tests::replication::info;
use lock_tests::sentinel_group::SentinelSetup;
use lock_tests::{RedisServer, Replication, SentinelGroup, TIMEOUT, eventually, until_renewed};
use tokio::time::sleep;

use crate::support::{calls_during, enqueue, manager, run_once};

const TTL: Duration = Duration::from_secs(3);
/// A lease survives this time only if it is renewed.
const OVER_TTL: Duration = Duration::from_millis(3_500);

async fn hold(locks: &LockManager) -> LockGuard {
    let request = locks.lock("held").ttl(TTL).renew_every(ms(300));
    request.acquire().await.unwrap()
}

async fn assert_calls_succeed(locks: &LockManager, number: u32) {
    locks.lock(format!("job:{number}")).run(async {}).await.unwrap();
    enqueue(locks).await.unwrap();
    run_once(locks, &format!("pay:{number}"), number).await.unwrap();
}

async fn until_following(replica: &RedisServer) {
    eventually("the replica follows its master", TIMEOUT, async || {
        info(replica, "replication", "master_link_status").as_deref() == Some("up")
    })
    .await;
    // A new replica may take a second to receive its first write.
    sleep(ms(1_200)).await;
}

#[tokio::test]
async fn managed_pair_works_while_its_replica_is_replaced() {
    let Replication { mut replicas, master } = Replication::start_with(1, |config| {
        config.set("appendonly", "no");
    });
    master.user("locker", "secret", &["~*", "&*", "+@all", "-config"]);
    let locks = manager(&master.url_with("locker:secret@", ""), "one").await;
    let guard = hold(&locks).await;
    let replace = async {
        replicas[0].kill();
        // The manager looks at its master at least once in this time.
        sleep(ms(5_500)).await;
        replicas[0] = RedisServer::start_with(|config| {
            config.replica_of(master.port()).set("appendonly", "no");
        });
        until_following(&replicas[0]).await;
    };
    calls_during(replace, ms(200), |number| assert_calls_succeed(&locks, number)).await;
    until_renewed(guard.lease()).await;
}

#[tokio::test]
async fn two_pods_with_sentinel_each_work_while_one_restarts() {
    let mut group = SentinelGroup::start_with(SentinelSetup {
        sentinels: Some(2),
        ..SentinelSetup::default()
    });
    let url = group.url();
    let locks = manager(&url, "one").await;
    let guard = hold(&locks).await;
    let restart = async {
        group.sentinels[1].kill();
        group.servers[1].kill();
        sleep(OVER_TTL).await;
        assert_calls_succeed(&manager(&url, "new").await, u32::MAX).await;
        group.servers[1].restart();
        group.sentinels[1].restart();
        until_following(&group.servers[1]).await;
    };
    calls_during(restart, ms(200), |number| assert_calls_succeed(&locks, number)).await;
    until_renewed(guard.lease()).await;
}

#[tokio::test]
async fn aborted_failover_only_delays_calls() {
    let group = SentinelGroup::start();
    let sentinel = &group.sentinels[0];
    let locks = manager(&group.url(), "one").await;
    let guard = hold(&locks).await;
    // The sentinel cannot promote the replica, and gives up after its `failover-timeout` of 4 s.
    group.servers[1].cli(&["ACL", "SETUSER", "default", "-slaveof", "-replicaof"]);
    let failover = async {
        eventually("the failover begins", TIMEOUT, async || group.begin_failover_from(0)).await;
        eventually("the failover is aborted", TIMEOUT, async || {
            sentinel.log().contains("-failover-abort-slave-timeout")
        })
        .await;
    };
    let call = |number| locks.lock(format!("during:{number}")).wait(TIMEOUT).run(async {});
    let calls = calls_during(failover, ms(200), call).await;
    calls.into_iter().for_each(Result::unwrap);
    assert_eq!(group.master(), 0);
    assert_calls_succeed(&locks, 0).await;
    until_renewed(guard.lease()).await;
}
