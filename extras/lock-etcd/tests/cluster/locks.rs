//! Tests of conformance, of the number of requests per call, and of inspecting locks.

use std::time::{Duration, Instant};

use lock_etcd::EtcdStore;
use lock_etcd::etcd_client::Client;
use lock_runtime::store::conformance::{check, check_with_min_ttl};
use lock_tests::etcd::EtcdCluster;
use lock_tests::{drop_at_each_await, eventually, poll_until, until_renewed};

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn store_from_existing_client_passes_conformance_suite() {
    let cluster = EtcdCluster::start(1, &[]);
    let connect = async || EtcdStore::from_client(Client::connect(cluster.endpoints(), None).await.unwrap()).await;
    check(async || connect().await.unwrap()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn three_member_cluster_passes_conformance_suite() {
    let (cluster, mut first) = (EtcdCluster::start(3, &[]), 0);
    let connect = async || {
        let mut endpoints = cluster.endpoints();
        endpoints.rotate_left(first);
        first += 1;
        EtcdStore::connect(endpoints, None).await.unwrap()
    };
    check(connect).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn conformance_suite_passes_with_long_election_timeout() {
    let cluster = EtcdCluster::start(1, &["--election-timeout=10000"]);
    check_with_min_ttl(Duration::from_secs(15), async || store(&cluster).await)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_and_waiting_calls_write_nothing() {
    let cluster = EtcdCluster::start(1, &[]);
    let (holder, other) = (manager(store(&cluster).await), manager(store(&cluster).await));
    let request = holder.lock("a").ttl(LONG).renew_every(Duration::from_millis(100));
    let guard = request.acquire().await.unwrap();
    let poll = Duration::from_millis(20);
    let waiter = tokio::spawn(other.lock("a").wait(LONG).backoff(poll, poll).acquire());
    let reads = || cluster.metric(0, "etcd_mvcc_range_total").unwrap();
    eventually("a hundred requests without a write", TIMEOUT, async || {
        let (writes_before, reads_before) = (writes(&cluster), reads());
        until_renewed(guard.lease()).await;
        eventually("a hundred requests", TIMEOUT, async || reads() > reads_before + 100.0).await;
        writes(&cluster) == writes_before
    })
    .await;
    guard.release().await.unwrap();
    waiter.await.unwrap().unwrap().release().await.unwrap();
    eventually("no lease is left", TIMEOUT, async || {
        cluster.etcdctl("lease list").contains("found 0")
    })
    .await;
}

/// Each measurement is retried, because a busy machine can slow it down.
#[tokio::test(flavor = "multi_thread")]
async fn call_and_takeover_each_take_three_round_trips() {
    const RTT: Duration = Duration::from_millis(200);
    let cluster = EtcdCluster::start(1, &[]);
    let proxies = proxies(&cluster);
    let [holder, other] = [store_behind(&proxies).await, store_behind(&proxies).await].map(manager);
    proxies[0].set_rtt(RTT);
    eventually("a call takes less than four round trips", TIMEOUT, async || {
        let began = Instant::now();
        holder.lock("free").run(async {}).await.unwrap();
        began.elapsed() < RTT * 4
    })
    .await;
    let watchers = || cluster.metric(0, "etcd_debugging_mvcc_watcher_total").unwrap();
    eventually("a takeover takes less than four round trips", TIMEOUT, async || {
        let guard = holder.lock("held").acquire().await.unwrap();
        // The backoff is so long that only the watch can wake this waiter in time.
        let mut waiter = Box::pin(
            other
                .lock("held")
                .wait(LONG)
                .backoff(LONG, LONG)
                .run(async { Instant::now() }),
        );
        poll_until(
            &mut waiter,
            eventually("the watch", TIMEOUT, async || watchers() == 1.0),
        )
        .await;
        let released = Instant::now();
        let (_, acquired) = tokio::join!(guard.release(), waiter);
        acquired.unwrap() - released < RTT * 4
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn multi_key_lock_can_be_inspected_and_force_released() {
    let cluster = EtcdCluster::start(1, &[]);
    let locks = manager(store(&cluster).await);
    let guard = locks.lock_all(["a", "b"]).acquire().await.unwrap();
    let listed = cluster.etcdctl("get --prefix lock:");
    assert!(
        listed.contains("lock:a\n") && listed.matches("web-1").count() == 2,
        "{listed}"
    );
    assert_eq!(locks.inspect("b").await.unwrap().unwrap().owner(), "web-1");
    assert!(locks.force_release("b").await.unwrap());
    assert!(guard.extend().await.unwrap_err().is_lost());
}

#[tokio::test(flavor = "multi_thread")]
async fn call_dropped_at_each_await_leaves_no_lock() {
    let cluster = EtcdCluster::start(1, &[]);
    let proxies = proxies(&cluster);
    let locks = manager(store_behind(&proxies).await);
    proxies[0].set_rtt(Duration::from_millis(40));
    let is_free = async || drop(locks.lock("a").wait(TIMEOUT).acquire().await.unwrap());
    drop_at_each_await(|| locks.lock("a").ttl(LONG).run(async {}), is_free)
        .await
        .unwrap();
}
