//! Every topology with distant or slow servers, which must not be mistaken for dead ones.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use lock_runtime::LockManager;
use lock_test_postgres::TestDatabase;
use lock_tests::{
    Fixture, Proxy, Remote, TIMEOUT, Topology, at_rate, each_topology, poll_until, until_waited_for, within,
};
use tokio::time::sleep;
use tokio_postgres::NoTls;

use crate::support::LONG;

const ALL: [Topology; 5] = [
    Topology::Redis,
    Topology::Sentinel,
    Topology::Cluster,
    Topology::Redlock,
    Topology::Postgres,
];
const SLOW: Duration = Duration::from_millis(1_200);
const TTL: Duration = Duration::from_secs(12);
const RTT: Duration = Duration::from_millis(40);

/// Asserts that calls go through the proxies. It uses enough keys to reach every cluster node.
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
async fn simulated_latency_applies_on_every_topology() {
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

/// If a waiter kept later slots, calls with overlapping keys could block each other forever.
#[tokio::test]
async fn multi_key_waiter_does_not_lock_slots_after_busy_one() {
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

async fn works_with_slow_replies(fixture: &Fixture) {
    let (locks, others, name) = (fixture.manager(), fixture.another_manager(), fixture.name());
    fixture.proxies().iter().for_each(|proxy| proxy.delay(SLOW));
    let guard = locks.lock("job").ttl(TTL).acquire().await.expect(name);
    let mut waiter = Box::pin(others.lock("job").ttl(TTL).wait_forever().acquire());
    poll_until(&mut waiter, async {
        let error = locks.lock("job").wait(SLOW * 6).acquire().await.unwrap_err();
        assert!(error.is_conflict(), "{name}: {error}");
        sleep(TTL - SLOW * 6).await;
    })
    .await;
    assert!(guard.lease().is_held(), "{name}");
    guard.release().await.expect(name);
    let next = within(TIMEOUT, name, waiter).await.unwrap();
    assert!(next.lease().is_held(), "{name}");
}

#[tokio::test]
async fn calls_and_renewals_work_with_replies_slower_than_one_second() {
    let mut fixtures = Vec::new();
    for topology in ALL {
        let fixture = Fixture::remote(topology, Duration::from_millis(1)).await;
        // The first use of a script takes a second round trip.
        let long_body = async { sleep(Duration::from_millis(100)).await };
        let request = fixture.manager().lock("job").wait(TIMEOUT);
        request.run(long_body).await.unwrap();
        fixtures.push(fixture);
    }
    join_all(fixtures.iter().map(works_with_slow_replies)).await;
}

#[tokio::test]
async fn cached_result_is_read_despite_slow_replies() {
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, Duration::from_millis(1)).await;
        let request = |locks: &LockManager| locks.lock("job").ttl(LONG).wait(LONG);
        let call = |value| {
            request(fixture.manager())
                .fingerprint(())
                .run_once(LONG, async move { Ok::<u8, ()>(value) })
        };
        call(1).await.unwrap().unwrap();
        let _holder = request(fixture.another_manager()).acquire().await.unwrap();
        fixture.proxies()[0].delay(SLOW);
        assert_eq!(within(TIMEOUT, "the result", call(2)).await.unwrap(), Ok(1));
    }
}

#[tokio::test]
async fn connect_succeeds_at_250_ms_round_trip() {
    for topology in ALL {
        let (remote, name) = (Remote::start(topology, Duration::from_millis(250)), topology.name());
        let locks = LockManager::connect(&remote.url()).await.expect(name);
        locks.lock("job").wait(TIMEOUT).run(async {}).await.unwrap();
    }
}

#[tokio::test]
async fn dead_connection_is_detected_after_slow_reply() {
    let call = async |topology: Topology| {
        let fixture = Fixture::remote(topology, Duration::from_millis(1)).await;
        let (locks, proxy, name) = (fixture.manager(), &fixture.proxies()[0], fixture.name());
        let _holder = fixture.another_manager().lock("job").acquire().await.unwrap();
        for delay in [Duration::ZERO, SLOW * 2] {
            proxy.delay(delay);
            assert!(locks.lock("job").try_acquire().await.unwrap().is_none());
        }
        proxy.delay(Duration::ZERO);
        proxy.hold_back();
        assert!(locks.lock("job").try_acquire().await.expect(name).is_none());
    };
    join_all([Topology::Redis, Topology::Postgres].map(call)).await;
}

#[tokio::test]
async fn dead_connection_is_detected_while_other_client_is_blocked() {
    let (database, other_database) = (TestDatabase::new(), TestDatabase::new());
    let proxy = Proxy::to_port(database.port());
    let locks = LockManager::connect(&database.url_at(proxy.port())).await.unwrap();
    let others = LockManager::connect(&other_database.url()).await.unwrap();
    let (client, connection) = tokio_postgres::connect(&other_database.url(), NoTls).await.unwrap();
    tokio::spawn(connection);
    client
        .batch_execute("BEGIN; LOCK distributed_lock.holder")
        .await
        .unwrap();
    poll_until(others.lock("job").wait_forever().acquire(), async {
        proxy.hold_back();
        locks.lock("job").run(async {}).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn multi_slot_try_acquire_succeeds_with_slow_replies() {
    let fixture = Fixture::remote(Topology::Cluster, Duration::from_millis(1)).await;
    let lock = |prefix: &str| {
        fixture
            .manager()
            .lock_all((0..6).map(|index| format!("{prefix}{index}")))
    };
    lock("first").run(async {}).await.unwrap();
    fixture.proxies().iter().for_each(|proxy| proxy.delay(SLOW));
    // This call lets the manager measure the new latency.
    fixture.manager().lock("job").wait(TIMEOUT).run(async {}).await.unwrap();
    assert!(lock("first").try_acquire().await.unwrap().is_some());
}
