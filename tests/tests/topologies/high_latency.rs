//! Every topology with distant or slow servers, which must not be mistaken for dead ones.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use lock_runtime::LockManager;
use lock_tests::{
    Fixture, Proxy, Remote, TIMEOUT, Topology, at_rate, each_topology, poll_until, until_waited_for, within,
};

use crate::support::LONG;

const RTT: Duration = Duration::from_millis(40);

/// Uses enough keys to reach every node of a cluster.
async fn assert_calls_pass_proxies(locks: &LockManager, proxies: &[Proxy]) {
    for key in ('a'..='h').map(|letter| format!("far:{letter}")) {
        let start = Instant::now();
        let guard = locks.lock(&*key).wait(TIMEOUT).acquire().await.unwrap();
        guard.release().await.unwrap();
        assert!(start.elapsed() >= 2 * RTT, "{key}: {:?}", start.elapsed());
        assert!(proxies.iter().any(|proxy| proxy.requests_with(&key) > 0), "{key}");
    }
}

#[tokio::test]
async fn acquire_and_release_pass_proxy_on_every_topology() {
    each_topology(RTT, async |fixture| {
        assert_calls_pass_proxies(fixture.manager(), fixture.proxies()).await
    })
    .await;
}

#[tokio::test]
async fn sentinel_failover_keeps_simulated_latency() {
    let Remote::Sentinel(mut group) = Remote::start(Topology::Sentinel, RTT) else {
        panic!("another topology");
    };
    let locks = LockManager::connect(&group.url()).await.unwrap();
    group.fail_over();
    assert_calls_pass_proxies(&locks, group.proxies()).await;
}

#[tokio::test]
async fn thousand_calls_for_separate_keys_all_succeed() {
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, RTT).await;
        let locks = fixture.manager();
        let call = |order| locks.lock(format!("order:{order}")).wait(TIMEOUT).run(async {});
        let calls = at_rate(200, 1_000, call).await;
        let failed: Vec<_> = calls.iter().filter(|call| call.output.is_err()).collect();
        assert!(failed.is_empty(), "{topology:?}: {failed:?}");
    }
}

#[tokio::test]
async fn call_acquires_two_hundred_keys_in_cluster() {
    let fixture = Fixture::remote(Topology::Cluster, 2 * RTT).await;
    let keys = || (0..200).map(|seat| format!("seat:{seat}"));
    let request = fixture.manager().lock_all(keys()).ttl(LONG).wait(TIMEOUT);
    let guard = request.acquire().await.unwrap();
    let overlapping = fixture.another_manager().lock_all(["free", "seat:199"]);
    let error = overlapping.acquire().await.unwrap_err();
    assert!(error.is_conflict(), "{error}");
    assert_eq!(error.key().unwrap().as_str(), "seat:199");
    let fence = guard.lease().fence();
    drop(guard);
    let later = keys().map(|key| fixture.another_manager().lock(key).wait(TIMEOUT).acquire());
    for later in try_join_all(later).await.unwrap() {
        assert!(later.lease().fence() > fence);
    }
}

/// Otherwise calls with overlapping keys would each take some of them, and none would get all.
#[tokio::test]
async fn multi_key_waiter_leaves_slots_after_busy_key_free() {
    let fixture = Fixture::remote(Topology::Cluster, RTT).await;
    let (locks, others) = (fixture.manager(), fixture.another_manager());
    let [first, busy, last] = ["{b}", "{c}", "{a}"]; // in the slots 3300, 7365 and 15495
    let holder = others.lock(busy).acquire().await.unwrap();
    let request = locks.lock_all([first, busy, last]).wait_forever().backoff(RTT / 2, RTT);
    let mut waiter = pin!(request.acquire());
    poll_until(&mut waiter, async {
        until_waited_for(others, busy).await;
        others.lock(last).wait(TIMEOUT).run(async {}).await.unwrap();
        for _ in 0..10 {
            others.lock(last).run(async {}).await.unwrap();
        }
    })
    .await;
    drop(holder);
    drop(within(TIMEOUT, "all three locks", waiter).await.unwrap());
}
