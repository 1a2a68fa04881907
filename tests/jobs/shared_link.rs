//! Small and large jobs and results, for one server or several, share a link of 4 Mbit/s.

use std::time::Duration;

use futures_util::future::try_join_all;
use lock_runtime::{LockError, LockManager};
use lock_tests::common::LONG;
use lock_tests::{Backend, ClusterGroup, Proxy, TIMEOUT, eventually, on_each_server, within};
use tokio::time::sleep;

use crate::functions::ship;
use crate::support::{Action, Shop, ms};

const LINK: u32 = 4_000_000;
const SMALL: usize = 20_000;
/// Each large value begins with this, so that a proxy can count its uploads.
const START: &str = "start of upload ";

/// Stores `value` as the result of `key`.
async fn store(locks: &LockManager, key: String, ttl: Duration, value: String) -> Result<(), LockError> {
    let body = async { Ok::<_, LockError>(value) };
    locks
        .lock(key)
        .ttl(ttl)
        .fingerprint(())
        .run_once(LONG, body)
        .await?
        .map(drop)
}

async fn store_small_results(locks: &LockManager, count: usize) -> Result<(), LockError> {
    let results = (0..count).map(|id| store(locks, format!("small:{id}"), LONG, "x".repeat(SMALL)));
    try_join_all(results).await.map(drop)
}

async fn assert_stored(locks: &LockManager, key: &str, value: &str) {
    let body = async { Err::<String, _>("the body ran again") };
    assert!(
        locks
            .lock(key)
            .fingerprint(())
            .run_once(LONG, body)
            .await
            .unwrap()
            .unwrap()
            == value
    );
}

#[tokio::test]
async fn uploads_to_several_nodes_get_through() {
    let cluster = ClusterGroup::behind_proxies();
    let locks = LockManager::connect(cluster.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let value = START.to_owned() + &"x".repeat(600_000);
    let keys = [0, 1, 2].map(|node| cluster.key_on(node, "lock:large:").replace("lock:", ""));
    Proxy::share_bandwidth(cluster.proxies(), LINK);
    let results = try_join_all(keys.clone().map(|key| store(&locks, key, LONG, value.clone())));
    let job = locks.queue().enqueue(ship(&shop, 1, value.clone(), Action::Succeed));
    let all = async { tokio::try_join!(results, job.into_future(), store_small_results(&locks, 100)) };
    within(3 * TIMEOUT, "the uploads", all).await.unwrap();
    Proxy::share_bandwidth(cluster.proxies(), u32::MAX);
    for key in keys {
        assert_stored(&locks, &key, &value).await;
    }
}

/// The request escapes the quotes once more, and gets half of the link. So it takes much longer
/// than the ttl.
#[tokio::test]
async fn large_result_with_quotes_is_stored_on_postgres() {
    let server = Backend::Postgres.start();
    let proxy = Proxy::to(&*server);
    let locks = LockManager::connect(proxy.url()).await.unwrap();
    let near = LockManager::connect(server.url()).await.unwrap();
    let value = START.to_owned() + &"\"".repeat(520_000);
    proxy.set_bandwidth(LINK);
    let large = async {
        store(&locks, "large".to_owned(), ms(3_000), value.clone()).await?;
        assert_stored(&near, "large", &value).await;
        Ok(())
    };
    let all = async { tokio::try_join!(large, store_small_results(&locks, 110)) };
    within(3 * TIMEOUT, "the uploads", all).await.unwrap();
    assert_eq!(proxy.requests_with(START), 1);
}

/// The upload of one result may take longer than its ttl, and another waits behind it.
#[on_each_server]
#[tokio::test]
async fn result_is_stored_after_its_connection_has_died_beside_other_traffic(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let locks = LockManager::connect(proxy.url()).await.unwrap();
    let value = START.to_owned() + &"x".repeat(1_000_000);
    let keys = ["first", "second"];
    proxy.set_bandwidth(LINK);
    let fault_and_traffic = async {
        eventually("the upload", TIMEOUT, async || proxy.requests_with(START) > 0).await;
        proxy.freeze_senders_of(START);
        proxy.set_bandwidth(u32::MAX);
        for id in 0_u32.. {
            store(&locks, format!("small:{id}"), LONG, "x".repeat(SMALL))
                .await
                .unwrap();
            sleep(ms(20)).await;
        }
    };
    let large = try_join_all(keys.map(|key| store(&locks, key.to_owned(), ms(3_000), value.clone())));
    tokio::select! {
        stored = within(ms(25_000), "the large results", large) => drop(stored.unwrap()),
        () = fault_and_traffic => unreachable!(),
    }
    for key in keys {
        assert_stored(&locks, key, &value).await;
    }
}
