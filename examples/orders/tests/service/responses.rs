//! Tests of the service's HTTP responses.

use std::thread;

use lock_runtime::LockManager;
use lock_tests::{RedisServer, eventually};

use crate::replica::{CURRENT, DEADLINE, Orders, post};

#[test]
fn concurrent_requests_get_200_and_409_with_retry_after() {
    let orders = Orders::start(CURRENT, None);
    let mut responses = thread::scope(|scope| {
        let both = [(); 2].map(|()| scope.spawn(|| orders.post("/orders/7/ship")));
        both.map(|request| request.join().unwrap())
    });
    responses.sort_by_key(|response| response.status);
    let [shipped, refused] = responses;
    assert_eq!((shipped.status, refused.status), (200, 409), "{shipped:?} {refused:?}");
    assert!(shipped.body.contains(r#""state":"shipped""#), "{shipped:?}");
    assert!(refused.retry_after().is_some_and(|seconds| seconds > 0), "{refused:?}");

    // This conflict comes from the order's state and not from the lock, so a retry would not help.
    let again = orders.post("/orders/7/ship");
    assert_eq!((again.status, again.retry_after()), (409, None), "{again:?}");

    let (status, output) = orders.stop();
    assert!(status.success(), "{status}: {output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn held_lock_returns_409_and_outage_returns_503() {
    let mut server = RedisServer::start();
    let elsewhere = LockManager::builder()
        .url(server.url())
        .namespace("orders:")
        .connect()
        .await
        .unwrap();
    let orders = Orders::start(CURRENT, Some(&server.url()));

    let guard = elsewhere.lock("order:8").acquire().await.unwrap();
    let refused = orders.post("/orders/8/ship");
    assert_eq!(refused.status, 409, "{refused:?}");
    assert!(refused.retry_after().is_some(), "{refused:?}");
    guard.release().await.unwrap();
    assert_eq!(orders.post("/orders/8/cancel").status, 204);

    server.kill();
    let down = orders.post("/orders/8/cancel");
    assert_eq!(down.status, 503, "{down:?}");
    assert!(down.retry_after().is_some(), "{down:?}");

    let (status, output) = orders.stop();
    assert!(status.success(), "{status}: {output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_finishes_request_and_releases_lock() {
    let server = RedisServer::start();
    let elsewhere = LockManager::builder()
        .url(server.url())
        .namespace("orders:")
        .connect()
        .await
        .unwrap();
    let orders = Orders::start(CURRENT, Some(&server.url()));

    let address = orders.address.clone();
    let request = thread::spawn(move || post(&address, "/orders/9/ship").unwrap());
    eventually("the order is being packed", DEADLINE, async || {
        elsewhere.inspect("order:9").await.unwrap().is_some()
    })
    .await;
    let (status, output) = orders.stop();

    assert!(status.success(), "{status}: {output}");
    assert!(output.contains("every lock is released"), "{output}");
    assert_eq!(request.join().unwrap().status, 200, "the request was answered");
    assert!(
        elsewhere.inspect("order:9").await.unwrap().is_none(),
        "the lock is free"
    );
}
