//! A release grants the lock to the waiters at the front, so they need no further request.

use std::time::{Duration, SystemTime};

use lock_runtime::LockRequest;
use lock_tests::{Fixture, TIMEOUT, Topology, eventually, until_waited_for, within};
use tokio::time::sleep;

use crate::support::{LONG, hold, ms, request, start_waiter};

const MODES: [fn(LockRequest) -> LockRequest; 3] =
    [|request| request, LockRequest::shared, |request| request.permits(2)];

async fn on_each_server(test: impl AsyncFn(&Fixture)) {
    for topology in [Topology::Redis, Topology::Cluster, Topology::Postgres] {
        println!("on {}", topology.name());
        test(&Fixture::remote(topology, ms(40)).await).await;
    }
}

/// Only a lease that a release has granted is shorter than its ttl. A release that meets a poll
/// grants nothing usable, so the test may need several tries.
#[tokio::test]
async fn release_grants_short_lease_that_is_then_renewed() {
    on_each_server(async |fixture| {
        let (locks, other) = (fixture.manager(), fixture.another_manager());
        for mode in MODES {
            eventually("a release grants the lock", TIMEOUT, async || {
                let holder = hold(other).await;
                let waiter = start_waiter(mode(request(locks)));
                until_waited_for(other, "job").await;
                // The grant must also be accepted after a poll.
                sleep(ms(700)).await;
                drop(holder);
                let guard = within(TIMEOUT, "the waiter", waiter).await.unwrap();
                let is_short = guard.lease().remaining() < LONG / 2;
                eventually("the lease has its ttl", TIMEOUT, async || {
                    guard.lease().remaining() > LONG / 2
                })
                .await;
                guard.release().await.unwrap();
                is_short
            })
            .await;
        }
    })
    .await;
}

#[tokio::test]
async fn granted_lock_is_not_shown_as_held_during_wait() {
    on_each_server(async |fixture| {
        let (locks, other) = (fixture.manager(), fixture.another_manager());
        for mode in MODES {
            let holder = hold(other).await;
            let waiter = start_waiter(mode(request(locks)));
            until_waited_for(other, "job").await;
            let queued = SystemTime::now();
            // On Redis, the time is that of the waiter's last poll.
            sleep(Duration::from_secs(2)).await;
            drop(holder);
            let guard = within(TIMEOUT, "the waiter", waiter).await.unwrap();
            assert!(other.inspect("job").await.unwrap().unwrap().since().unwrap() > queued);
            guard.release().await.unwrap();
        }
    })
    .await;
}

/// The waiter's next request, or its release, has another timestamp than the one that was granted.
#[tokio::test]
async fn waiter_that_misses_its_grant_holds_one_permit() {
    let fixture = Fixture::remote(Topology::Redis, ms(1)).await;
    let direct = fixture
        .builder()
        .url(fixture.server().unwrap().url())
        .connect()
        .await
        .unwrap();
    fixture.proxies()[0].swallow_what_contains("message");
    let _other = request(&direct).permits(2).acquire().await.unwrap();
    let holder = request(&direct).permits(2).acquire().await.unwrap();
    let waiter = start_waiter(request(fixture.manager()).permits(2));
    until_waited_for(&direct, "job").await;
    holder.release().await.unwrap();
    let guard = within(TIMEOUT, "the waiter", waiter).await.unwrap();
    assert_eq!(direct.inspect("job").await.unwrap().unwrap().shared_by(), 2);
    guard.release().await.unwrap();
    assert!(request(&direct).permits(2).try_acquire().await.unwrap().is_some());
}
