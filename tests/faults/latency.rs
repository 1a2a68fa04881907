//! Round trips, deadlines and schedules on a network with latency.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockManager};
use lock_tests::common::{LONG, drift, ms, soon};
use lock_tests::{
    Backend, Fixture, Proxy, Server, TIMEOUT, Topology, each_backend, each_topology, eventually, on_each_server, spawn,
    until_renewed, until_waited_for, within,
};

const TTL: Duration = Duration::from_secs(60);

async fn with_latency(backend: Backend) -> (Box<dyn Server>, Proxy, LockManager) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    proxy.set_rtt(ms(50));
    let manager = LockManager::connect(proxy.url()).await.unwrap();
    let guard = manager.lock("warm-up").acquire().await.unwrap();
    guard.release().await.unwrap();
    (server, proxy, manager)
}

#[on_each_server]
#[tokio::test]
async fn acquire_and_release_take_one_round_trip_each(backend: Backend) {
    let (_server, proxy, manager) = with_latency(backend).await;
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    assert_eq!(proxy.requests_with("lock:job"), 1);
    guard.release().await.unwrap();
    assert_eq!(proxy.requests_with("lock:job"), 2, "an acquire and a release");
}

#[on_each_server]
#[tokio::test]
async fn uncontended_run_sends_only_two_requests(backend: Backend) {
    let (server, proxy, manager) = with_latency(backend).await;
    let before = proxy.requests_with("");
    manager.lock("job").ttl(LONG).run(async {}).await.unwrap();
    eventually("the release has arrived", TIMEOUT, async || !server.is_held("lock:job")).await;
    assert_eq!(proxy.requests_with("") - before, 2);
}

#[tokio::test]
async fn standby_leads_within_three_round_trips_of_resign() {
    for topology in [Topology::Redis, Topology::Postgres] {
        // A long round trip, so that the machine's load does not matter.
        let rtt = ms(300);
        let fixture = Fixture::remote(topology, rtt).await;
        let first = fixture
            .manager()
            .election("controller")
            .renew_every(rtt * 2)
            .campaign()
            .unwrap();
        assert!(soon("an election", first.changed()).await);
        let second = fixture.another_manager().election("controller").campaign().unwrap();
        until_waited_for(fixture.another_manager(), "controller").await;
        // Gives the standby time to subscribe.
        until_renewed(&first.lease().unwrap()).await;
        let both = async { tokio::join!(first.resign(), second.changed()) };
        assert!(within(rtt * 3, "the next leader", both).await.1);
    }
}

#[tokio::test]
async fn extend_resets_ttl_locally_and_on_server() {
    let test = async |fixture: Fixture| {
        let request = fixture.manager().lock("job").ttl(TTL).never_renew();
        let guard = request.acquire().await.unwrap();
        let on_server = async || {
            fixture
                .another_manager()
                .inspect("job")
                .await
                .unwrap()
                .unwrap()
                .remaining()
        };
        eventually("the ttl runs down", TIMEOUT, async || {
            on_server().await < TTL - ms(1_000)
        })
        .await;
        let (before, sent) = (guard.lease().remaining(), Instant::now());
        guard.extend().await.unwrap();
        assert!(guard.lease().remaining() + sent.elapsed() > before + ms(500));
        assert!(on_server().await + sent.elapsed() > TTL - ms(500));
        guard.release().await.unwrap();
    };
    tokio::join!(each_backend(&test), each_topology(ms(40), &test));
}

#[on_each_server]
#[tokio::test]
async fn reply_delay_does_not_extend_lease(backend: Backend) {
    const DELAY: Duration = ms(300);
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let locks = LockManager::connect(&proxy.url()).await.unwrap();
    locks.lock("warm").run(async {}).await.unwrap();
    proxy.delay(DELAY);

    let ttl = Duration::from_secs(20);
    let longest = ttl - drift(ttl) - DELAY;
    let guard = locks.lock("job").ttl(ttl).renew_every(ms(100)).acquire().await.unwrap();
    let (mut renewals, mut before) = (0, guard.lease().remaining());
    assert!(before <= longest, "{before:?} of {longest:?} after the acquisition");
    soon("three renewals", async {
        while renewals < 3 {
            let now = guard.lease().remaining();
            assert!(now <= longest, "{now:?} of {longest:?} after a renewal");
            renewals += u32::from(now > before);
            before = now;
            tokio::time::sleep(ms(1)).await;
        }
    })
    .await;
    proxy.delay(Duration::ZERO);
}

#[tokio::test]
async fn periodic_ticks_run_once_and_in_order_on_every_topology() {
    each_topology(ms(40), async |fixture| {
        let ticks = Arc::new(Mutex::new(Vec::new()));
        let replicas = [fixture.manager(), fixture.another_manager(), fixture.manager()];
        let [first, _, _] = replicas.map(|locks| {
            let ticks = Arc::clone(&ticks);
            // A run takes five round trips, so a duplicate run would fit into the period.
            spawn(locks.schedule("sweep").every(ms(600), move |tick| {
                ticks.lock().unwrap().push(tick);
                async { Ok::<_, Infallible>(()) }
            }))
        });
        if fixture.name() == "redlock" {
            let refused = soon("an error", first).await.unwrap();
            return assert!(matches!(refused, Err(LockError::Unsupported { .. })), "{refused:?}");
        }
        eventually("five ticks", TIMEOUT * 2, async || ticks.lock().unwrap().len() >= 5).await;
        assert!(ticks.lock().unwrap().is_sorted_by(|one, next| one < next));
        for locks in replicas {
            locks.shutdown(TIMEOUT).await;
        }
    })
    .await;
}
