//! An idle worker sends almost no requests, and an application without workers or jobs has no
//! overhead.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_tests::{Proxy, RedisServer};

use crate::functions::ship;
use crate::support::{Action, Shop, WorkerTask, hold, key, old_worker, until_done, until_unsupported};

/// What is looked at.
const WINDOW: Duration = Duration::from_secs(2);

/// A server, a proxy in front of it, a manager on the proxy and one that is not.
async fn behind_proxy() -> (RedisServer, Proxy, LockManager, LockManager) {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let proxied = LockManager::connect(&proxy.url()).await.unwrap();
    let direct = LockManager::connect(&server.url()).await.unwrap();
    (server, proxy, proxied, direct)
}

/// How many requests come in a while, once what was begun has come to rest.
async fn requests(proxy: &Proxy) -> usize {
    tokio::time::sleep(Duration::from_millis(500)).await;
    let before = proxy.requests_with("");
    tokio::time::sleep(WINDOW).await;
    proxy.requests_with("") - before
}

#[tokio::test]
async fn an_idle_worker_makes_no_traffic_to_speak_of() {
    let (_server, proxy, proxied, _) = behind_proxy().await;
    let worker = Shop::new(&proxied).work(&proxied);
    let requests = requests(&proxy).await;
    assert!(requests <= 6, "{requests} requests in {WINDOW:?}");
    worker.stop().await;
}

#[tokio::test]
async fn a_worker_that_waits_for_many_taken_locks_does_not_poll() {
    const JOBS: u64 = 20;
    let (_server, proxy, proxied, direct) = behind_proxy().await;
    let shop = Shop::new(&direct);
    let mut guards = Vec::new();
    for order in 0..JOBS {
        guards.push(hold(&direct, order).await);
        shop.enqueue(order, &format!("job {order}"), Action::Succeed).await;
    }
    let worker = shop.work(&proxied);
    let requests = requests(&proxy).await;
    assert!(
        requests <= 20,
        "{requests} requests in {WINDOW:?} for {JOBS} calls that wait"
    );
    assert_eq!(shop.started(), [""; 0]);
    worker.stop().await;
}

#[tokio::test]
async fn a_call_that_finds_its_lock_free_asks_the_queue_once_and_writes_nothing_there() {
    let (server, proxy, proxied, _) = behind_proxy().await;
    let shop = Shop::new(&proxied);
    ship(&shop, 7, "direct".into(), Action::Succeed).await.unwrap();
    let queue_keys = |key: &String| key.contains("{queue:");
    assert_eq!(server.keys().iter().filter(|key| queue_keys(key)).count(), 0);
    // Acquire, the look for unfinished calls, and release.
    let requests = || ["lock:order:7", "{queue:"].map(|part| proxy.requests_with(part));
    let before = requests();
    ship(&shop, 7, "direct again".into(), Action::Succeed).await.unwrap();
    assert_eq!(requests(), [before[0] + 2, before[1] + 1]);
    assert!(proxied.inspect(key(7)).await.unwrap().is_none());
}

#[tokio::test]
async fn a_queue_that_is_empty_again_leaves_few_keys_behind_forever() {
    let server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let worker = shop.work(&locks);
    for order in 0..20 {
        let ticket = shop.enqueue_free(order, &format!("job {order}"), Action::Succeed).await;
        until_done(&locks, ticket).await;
    }
    worker.stop().await;
    // How a call ended is known for ten minutes.
    let mut keys = server.keys();
    keys.retain(|key| server.ttl(key).is_none_or(|ttl| ttl > Duration::from_secs(600)));
    assert!(keys.len() <= 12, "{keys:?}");
    assert!(!keys.iter().any(|key| key.contains("order:")), "{keys:?}");
}

#[tokio::test]
async fn a_worker_without_room_asks_for_no_more() {
    let (_server, proxy, proxied, direct) = behind_proxy().await;
    let shop = Shop::new(&direct);
    for order in 0..20 {
        shop.enqueue_free(order, &format!("job {order}"), Action::Gate).await;
    }
    let worker = WorkerTask::start(shop.worker(&proxied).concurrency(2));
    shop.until_running(2).await;
    let requests = requests(&proxy).await;
    assert!(requests <= 6, "{requests} requests in {WINDOW:?}");
    shop.open_gate(20);
    worker.stop().await;
}

#[tokio::test]
async fn a_worker_whose_server_is_away_does_not_run_against_the_wall() {
    let (_server, proxy, proxied, _) = behind_proxy().await;
    let worker = Shop::new(&proxied).work(&proxied);
    proxy.refuse(true);
    proxy.cut();
    tokio::time::sleep(WINDOW).await;
    let refused = proxy.refused();
    assert!(refused <= 200, "{refused} connections in {WINDOW:?}");
    assert!(worker.is_running());
    proxy.refuse(false);
    worker.stop().await;
}

#[tokio::test]
async fn workers_do_not_poll_for_unsupported_jobs() {
    let (_server, proxy, proxied, direct) = behind_proxy().await;
    let shop = Shop::new(&direct);
    let workers = [(); 3].map(|()| WorkerTask::start(old_worker(&shop, &proxied)));
    for order in 0..20 {
        shop.enqueue_free(order, "new", Action::Succeed).await;
    }
    until_unsupported(&direct, 20).await;
    let requests = requests(&proxy).await;
    assert!(requests <= 18, "{requests} requests of three workers in {WINDOW:?}");
    join_all(workers.map(WorkerTask::stop)).await;
}
