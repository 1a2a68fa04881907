//! Jobs on Redis use only the server's clock, so a wrong client clock has no effect.
//!
//! No test can turn this machine's clock. So these hold the two facts that make it not matter: what
//! is stored follows the server's `TIME`, and no client sends a time of its own.

use std::time::{SystemTime, UNIX_EPOCH};

use lock_runtime::LockManager;
use lock_tests::{Proxy, RedisServer};

use crate::functions::{ship_short_delay, ship_short_hold};
use crate::support::{Action, Shop, WorkerTask, fail, hold, hold_key, ms, until_dead, until_done, until_postponed};

#[tokio::test]
async fn no_client_sends_a_time_of_its_own() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let locks = LockManager::connect(&proxy.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let worker = WorkerTask::start(shop.worker(&locks).job_ttl(ms(500)));
    // Enqueued, woken, leased, kept for longer than its lease, settled; tried in vain, exhausted,
    // retried, cancelled.
    let good = shop.enqueue_free(1, "good", Action::Sleep { ms: 900 }).await;
    until_done(&locks, good).await;
    let guard = hold_key(&locks, "brief:2").await;
    let lost = ship_short_hold(&shop, 2, "lost".into(), Action::HangOnce)
        .await
        .unwrap();
    guard.release().await.unwrap();
    until_done(&locks, lost.ticket().unwrap()).await;
    let guard = hold(&locks, 3).await;
    let hopeless = ship_short_delay(&shop, 3, "hopeless".into(), fail()).await;
    let hopeless = hopeless.unwrap().ticket().unwrap();
    until_postponed(&locks, hopeless).await;
    guard.release().await.unwrap();
    until_dead(&locks, hopeless).await;
    assert!(locks.queue().retry(hopeless).await.unwrap());
    locks.queue().counts().await.unwrap();
    worker.stop().await;

    // Seconds, milliseconds and microseconds begin with the same digits; six of them stand for
    // three hours.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    for clock in [now, now - 3_600, now + 3_600] {
        let digits = (clock / 10_000).to_string();
        let sent = proxy.requests_with(&format!("\n{digits}"));
        assert_eq!(sent, 0, "{sent} requests have an argument that looks like a time");
    }
    assert!(
        proxy.requests_with("{queue:") > 10,
        "too little was sent for this to show anything"
    );
}
