//! A slow server is not a dead one.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_tests::{Fixture, Remote, Topology, poll_until, within};
use tokio::time::sleep;

use crate::support::LATE;

const ALL: [Topology; 5] = [
    Topology::Redis,
    Topology::Sentinel,
    Topology::Cluster,
    Topology::Redlock,
    Topology::Postgres,
];
const SLOW: Duration = Duration::from_millis(1_200);
const TTL: Duration = Duration::from_secs(12);

async fn works_with_slow_replies(fixture: &Fixture) {
    let (locks, others, name) = (fixture.manager(), fixture.another_manager(), fixture.name());
    fixture.proxies().iter().for_each(|proxy| proxy.delay(SLOW));
    let guard = locks.lock("job").ttl(TTL).acquire().await.expect(name);
    let mut waiter = Box::pin(others.lock("job").ttl(TTL).wait_forever().acquire());
    poll_until(&mut waiter, async {
        let error = locks.lock("job").wait(SLOW * 3).acquire().await.unwrap_err();
        assert!(error.is_conflict(), "{name}: {error}");
        sleep(TTL - SLOW * 3).await;
    })
    .await;
    assert!(guard.lease().is_held(), "{name}");
    guard.release().await.expect(name);
    let next = within(LATE, name, waiter).await.unwrap();
    assert!(next.lease().is_held(), "{name}");
}

#[tokio::test]
async fn calls_and_renewals_work_if_every_reply_takes_over_a_second() {
    let mut fixtures = Vec::new();
    for topology in ALL {
        let fixture = Fixture::remote(topology, Duration::from_millis(1)).await;
        // The first use of a script takes a second round trip.
        let long_body = async { sleep(Duration::from_millis(100)).await };
        fixture.manager().lock("job").wait(LATE).run(long_body).await.unwrap();
        fixtures.push(fixture);
    }
    join_all(fixtures.iter().map(works_with_slow_replies)).await;
}

#[tokio::test]
async fn a_slow_read_of_a_cached_result_counts() {
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, Duration::from_millis(1)).await;
        let call = |value| {
            fixture
                .manager()
                .lock("job")
                .wait(LATE * 3)
                .run_once(LATE * 3, async move { Ok::<u8, ()>(value) })
        };
        call(1).await.unwrap().unwrap();
        let _holder = fixture
            .another_manager()
            .lock("job")
            .ttl(LATE * 3)
            .acquire()
            .await
            .unwrap();
        fixture.proxies()[0].delay(SLOW);
        assert_eq!(within(LATE, "the result", call(2)).await.unwrap(), Ok(1));
    }
}

#[tokio::test]
async fn connect_works_from_another_continent() {
    for topology in ALL {
        let remote = Remote::start(topology, Duration::from_millis(250));
        let locks = LockManager::connect(&remote.url()).await.expect(topology.name());
        locks.lock("job").wait(LATE).run(async {}).await.unwrap();
    }
}
