//! During a long outage, calls that do not wait fail at once.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager};
use lock_tests::common::{LONG, ms};
use lock_tests::{Backend, ClusterGroup, Fixture, Proxy, SOON, TIMEOUT, Topology, eventually, on_each_server, within};
use tokio::time::sleep;

use crate::support::{CALL_TIMEOUT, behind_proxy, connected};

async fn try_lock(locks: &LockManager, key: &str) -> Result<(), LockError> {
    let guard = locks.lock(key).try_acquire().await?;
    guard.expect("nobody holds it").release().await
}

/// Returns true if a call fails in its first poll.
fn fails_fast(locks: &LockManager) -> bool {
    let ended = locks.lock("first poll").try_acquire().now_or_never();
    ended.is_some_and(|ended| ended.is_err_and(|error| error.is_unavailable()))
}

/// Repeats a call until it fails fast, without sending a request.
fn until_failing_fast(locks: &LockManager, key: &str) -> impl Future<Output = ()> {
    // Read the clock outside the future, which may first be polled long after the outage began.
    let began = Instant::now();
    within(TIMEOUT * 2, "a call that is not sent", async move {
        // The ttl is short, because the release after a lost reply is retried for one ttl.
        let call = async || locks.lock(key).ttl(SOON).try_acquire().await.unwrap_err().to_string();
        while !call().await.contains("not attempted, because requests") {}
        assert!(began.elapsed() >= CALL_TIMEOUT);
    })
}

fn refuse(proxy: &Proxy, refuse: bool) {
    proxy.refuse(refuse);
    proxy.cut();
}

fn freeze(proxy: &Proxy, freeze: bool) {
    if freeze { proxy.freeze() } else { proxy.thaw() }
}

async fn outage(topology: Topology, set_outage: fn(&Proxy, bool)) {
    let fixture = Fixture::remote(topology, ms(40)).await;
    let locks = fixture.manager();
    let set_outage = |is_down| fixture.proxies().iter().for_each(|proxy| set_outage(proxy, is_down));
    set_outage(true);
    until_failing_fast(locks, "cache").await;
    assert!(fails_fast(locks), "{topology:?}");
    if topology != Topology::Redlock {
        let once = locks
            .lock("a")
            .wait(Duration::ZERO)
            .fingerprint(())
            .run_once(LONG, async { Ok::<_, ()>(()) });
        assert!(once.now_or_never().unwrap().unwrap_err().is_unavailable());
    }
    // A call that may wait is still sent, and gets its lock after the outage.
    let (waiting, ()) = tokio::join!(locks.lock("waits").wait(TIMEOUT).acquire(), async { set_outage(false) });
    waiting.unwrap().release().await.unwrap();
    try_lock(locks, "after").await.unwrap();
}

#[tokio::test]
async fn calls_fail_fast_after_five_seconds_of_refused_connections() {
    use Topology::{Cluster, Postgres, Redis, Redlock};
    join_all([Redis, Cluster, Redlock, Postgres].map(|at| outage(at, refuse))).await;
}

#[tokio::test]
async fn calls_fail_fast_after_five_seconds_without_replies() {
    join_all([Topology::Redis, Topology::Postgres].map(|at| outage(at, freeze))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_probes_stay_bounded_with_thousand_callers() {
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, ms(40)).await;
        let (locks, proxy) = (fixture.manager(), &fixture.proxies()[0]);
        let keys: Vec<_> = (0..1_000).map(|key| key.to_string()).collect();
        let began = Instant::now();
        proxy.freeze();
        join_all(keys.iter().map(|key| until_failing_fast(locks, key))).await;

        proxy.thaw();
        let call = async |key: &String| locks.lock(key.as_str()).wait(TIMEOUT).run(async {}).await;
        for call in join_all(keys.iter().map(call)).await {
            call.unwrap();
        }
        // The manager sends 12 probes at first, then 5 per second. Allow 5 requests for each probe.
        let requests = proxy.requests_with("probe:");
        let limit = 5 * (12 + 5 * began.elapsed().as_secs());
        assert!(requests as u64 <= limit, "{topology:?}: {requests} requests");
    }
}

#[on_each_server]
#[tokio::test]
async fn calls_fail_fast_until_server_accepts_writes(backend: Backend) {
    let (server, locks) = connected(backend).await;
    server.set_read_only(true);
    until_failing_fast(&locks, "cache").await;
    for _ in 0..20 {
        assert!(fails_fast(&locks));
        sleep(ms(50)).await;
    }
    server.set_read_only(false);
    eventually("calls work again", CALL_TIMEOUT, async || {
        try_lock(&locks, "cache").await.is_ok()
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn idle_manager_stops_probing_and_sends_next_call(backend: Backend) {
    let (_server, proxy, locks) = behind_proxy(backend).await;
    refuse(&proxy, true);
    until_failing_fast(&locks, "cache").await;
    eventually("no more connections", TIMEOUT, async || {
        let before = proxy.refused();
        sleep(Duration::from_secs(2)).await;
        proxy.refused() == before
    })
    .await;
    refuse(&proxy, false);
    let keys: Vec<_> = (0..100).map(|key| key.to_string()).collect();
    for call in join_all(keys.iter().map(|key| locks.lock(key.as_str()).try_acquire())).await {
        call.unwrap();
    }
}

#[tokio::test]
async fn dead_cluster_node_does_not_fail_calls_to_other_nodes() {
    let cluster = ClusterGroup::behind_proxies();
    let locks = LockManager::connect(&cluster.url()).await.unwrap();
    let [dead, alive] = [0, 1].map(|node| cluster.key_on(node, "lock:").replace("lock:", ""));
    refuse(cluster.proxy(0), true);
    // Calls that wait and calls that do not wait start the probes in different ways.
    for waits in [vec![CALL_TIMEOUT + SOON * 2], vec![Duration::ZERO; 2]] {
        for wait in waits {
            let failed = locks.lock(dead.as_str()).wait(wait).acquire().await;
            assert!(failed.unwrap_err().is_unavailable());
        }
        try_lock(&locks, &alive).await.unwrap();
    }
}
