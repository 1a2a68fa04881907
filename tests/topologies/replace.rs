//! `on_conflict = "replace"` on each topology.

use lock_runtime::LockError;
use lock_tests::chat::{Chat, assert_replaced};
use lock_tests::common::ms;
use lock_tests::{Fixture, SentinelGroup, Stopwatch, Topology, each_topology};

#[tokio::test]
async fn each_call_replaces_the_one_before() {
    each_topology(ms(4), async |fixture| {
        let chat = Chat::default();
        if fixture.name() == Topology::Redlock.name() {
            let error = chat.answer(fixture.manager(), 1).await.unwrap_err();
            return assert!(matches!(error, LockError::Unsupported { .. }), "{error}");
        }
        let first = chat.begin(fixture.manager(), 1).await;
        let second = chat.begin(fixture.another_manager(), 2).await;
        let third = chat.begin(fixture.manager(), 3).await;
        assert_replaced(first).await;
        assert_replaced(second).await;
        chat.finish();
        assert_eq!(third.await.unwrap().unwrap(), 3);
        assert_eq!(chat.events(), "1 begins, 1 ends, 2 begins, 2 ends, 3 begins, 3 ends");
    })
    .await;
}

#[tokio::test]
async fn body_begins_after_two_round_trips_and_stops_within_three() {
    const RTT: std::time::Duration = ms(200);
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, ms(0)).await;
        let [locks, other] = [fixture.manager(), fixture.another_manager()];
        // This opens the connections, and loads the scripts.
        let chat = Chat::default();
        let warm_up = [chat.begin(locks, 1).await, chat.begin(other, 2).await];
        chat.finish();
        futures_util::future::join_all(warm_up).await;
        lock_tests::common::free_soon(locks, "chat").await;
        fixture.proxies()[0].set_rtt(RTT);

        let began = Stopwatch::start();
        let older = chat.begin(locks, 3).await;
        assert!(began.elapsed() < RTT * 3, "{topology:?}: {:?}", began.elapsed());
        let replaced = Stopwatch::start();
        let _newer = chat.spawn(other, 4);
        chat.until("3 ends").await;
        assert!(
            replaced.elapsed() < RTT * 7 / 2,
            "{topology:?}: {:?}",
            replaced.elapsed()
        );
        assert_replaced(older).await;
    }
}

#[tokio::test]
async fn body_is_replaced_after_a_failover() {
    let group = SentinelGroup::start();
    let locks = lock_runtime::LockManager::connect(group.url()).await.unwrap();
    let chat = Chat::default();
    let older = chat.begin(&locks, 1).await;
    group.fail_over_as_planned();
    let _newer = chat.begin(&locks, 2).await;
    assert_replaced(older).await;
    assert_eq!(chat.events(), "1 begins, 1 ends, 2 begins");
}
