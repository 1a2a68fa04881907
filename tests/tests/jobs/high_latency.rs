//! A worker with high latency to its server.

use futures_util::future::join_all;
use lock_tests::{Fixture, Topology, eventually};

use crate::support::{Action, BELOW_POLL_INTERVAL, POLL, Shop, WorkerTask, ms};

#[tokio::test]
async fn with_a_backlog_a_poll_does_not_wait_for_the_reply_to_the_last_one() {
    let fixture = Fixture::remote(Topology::Postgres, ms(20)).await;
    let (shop, proxy) = (Shop::new(fixture.manager()), &fixture.proxies()[0]);
    join_all((0..8).map(|order| shop.enqueue_free(order, "gate", Action::Gate))).await;
    fixture
        .database()
        .unwrap()
        .sql("UPDATE distributed_lock.job SET due_at = now(), state_at = now()");
    let _worker = WorkerTask::start(shop.worker(fixture.manager()).concurrency(4));
    shop.until_running(4).await;
    proxy.swallow_replies(true);
    let before = proxy.requests_with(POLL);
    for polls in 1..=2 {
        shop.open_gate(1);
        eventually("the worker polls", BELOW_POLL_INTERVAL, async || {
            proxy.requests_with(POLL) >= before + polls
        })
        .await;
    }
}
