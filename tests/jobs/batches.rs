//! `Queue::enqueue_all`. The backends' conformance suite has the rules for one batch.

use futures_util::future::{join_all, poll_immediate};
use lock_runtime::jobs::JobState;
use lock_runtime::{LockError, LockManager};
use lock_tests::common::LONG;
use lock_tests::{
    Backend, Fixture, Proxy, RedisServer, SOON, Server, TIMEOUT, Topology, each_backend, eventually, on_each_server,
    poll_until, within,
};

use crate::functions::{rebuild, ship};
use crate::support::{Action, Shop, ShopError, UNAVAILABLE_WITHIN, counts, get_job, ms, until_done};

/// Returns a call for each of `count` orders.
fn orders(
    shop: &Shop,
    count: u64,
) -> impl Iterator<Item = impl Future<Output = Result<impl lock_runtime::jobs::Queued, ShopError>>> {
    (0..count).map(|order| ship(shop, order, order.to_string(), Action::Succeed))
}

async fn behind_proxy(server: &dyn Server) -> (Proxy, LockManager, LockManager) {
    let proxy = Proxy::to(server);
    let proxied = LockManager::connect(proxy.url()).await.unwrap();
    // The reply that a test loses must not be the one that loads a script.
    let job = proxied
        .queue()
        .enqueue(ship(&Shop::new(&proxied), 0, String::new(), Action::Succeed));
    proxied.queue().cancel(job.await.unwrap()).await.unwrap();
    (proxy, proxied, LockManager::connect(server.url()).await.unwrap())
}

#[tokio::test]
async fn jobs_of_a_key_run_in_the_order_of_a_list_of_several_batches() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        // Two of them make a batch.
        let name = |number: usize| format!("{number:0>250}").repeat(1_000);
        let calls = (0..10).map(|number| ship(&shop, 7, name(number), Action::Succeed));
        let ids = locks.queue().enqueue_all(calls).await.unwrap();
        assert!(get_job(locks, ids[5]).await.arguments().contains(&name(5)));
        let _worker = shop.work(locks);
        until_done(locks, ids[9]).await;
        assert!(shop.finished() == Vec::from_iter((0..10).map(name)));
    })
    .await;
}

#[tokio::test]
async fn equal_calls_share_one_job_across_batches() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let calls = (0..1_001).map(|_| rebuild(&shop, 7, "index".into(), Action::Succeed));
        let ids = locks.queue().enqueue_all(calls).await.unwrap();
        assert_eq!(ids, [ids[0]; 1_001]);
        assert_eq!(counts(locks).await, [1, 0, 0, 0]);
    })
    .await;
}

/// That is the limit of ElastiCache Serverless.
#[tokio::test]
async fn full_batch_has_at_most_3_999_arguments() {
    let server = RedisServer::start();
    server.cli(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    server.cli(&["CONFIG", "SET", "slowlog-max-len", "100000"]);
    let locks = LockManager::connect(server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    locks.queue().enqueue_all(orders(&shop, 1_000)).await.unwrap();
    // The log shows 31 arguments of a command, and counts the others.
    let log = server.cli(&["SLOWLOG", "GET", "100000"]);
    let count = |line: &str| {
        line.strip_prefix("... (")?
            .strip_suffix(" more arguments)")?
            .parse()
            .ok()
    };
    let longest = log.lines().filter_map(count).map(|more: usize| 31 + more).max();
    assert!(matches!(longest, Some(1_000..=3_999)), "{longest:?}");
}

#[tokio::test]
async fn delay_applies_to_all() {
    each_backend(async |fixture| {
        let (queue, shop) = (fixture.manager().queue(), Shop::new(fixture.manager()));
        let ids = queue.enqueue_all(orders(&shop, 3)).delay(LONG).await.unwrap();
        let scheduled = queue.list(JobState::Scheduled, 0, 10).await.unwrap();
        assert_eq!(Vec::from_iter(scheduled.iter().map(|job| job.id())), ids);
    })
    .await;
}

#[tokio::test]
async fn wrong_call_in_a_later_batch_or_an_empty_list_sends_nothing() {
    let fixture = Fixture::remote(Topology::Redis, ms(0)).await;
    let (queue, shop) = (fixture.manager().queue(), Shop::new(fixture.manager()));
    let name = |order| {
        if order == 1_000 {
            "x".repeat(2 << 20)
        } else {
            String::new()
        }
    };
    let calls = (0..=1_000).map(|order| ship(&shop, order, name(order), Action::Succeed));
    let error = queue.enqueue_all(calls).await.unwrap_err();
    assert!(matches!(error, LockError::JobTooLarge { .. }), "{error}");
    let wrapped = orders(&shop, 1).map(async |call| {
        tokio::task::yield_now().await;
        call.await
    });
    let misuse = queue.enqueue_all(wrapped).await.unwrap_err().to_string();
    assert!(misuse.starts_with("invalid call to `enqueue_all`: "), "{misuse}");
    assert_eq!(queue.enqueue_all(orders(&shop, 0)).await.unwrap(), []);
    assert_eq!(fixture.proxies()[0].requests_with("{queue:"), 0);
}

#[tokio::test]
async fn full_queue_keeps_earlier_batches_and_says_how_many_jobs_they_have() {
    each_backend(async |fixture| {
        let locks = fixture.builder().max_jobs(1_100).connect().await.unwrap();
        let error = locks
            .queue()
            .enqueue_all(orders(&Shop::new(&locks), 1_101))
            .await
            .unwrap_err();
        assert!(matches!(error, LockError::QueueFull { stored: 1_000, .. }), "{error}");
        for part in ["has 101 calls", "the first 1000 jobs"] {
            assert!(error.to_string().contains(part), "{error}");
        }
        assert_eq!((error.enqueued_jobs().len(), error.jobs_in_doubt()), (1_000, 0));
        let last = get_job(&locks, error.enqueued_jobs()[999]).await;
        assert_eq!(last.key().as_str(), "order:999");
        assert_eq!(counts(&locks).await, [1_000, 0, 0, 0]);
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn batch_whose_reply_is_lost_is_stored_once(backend: Backend) {
    let server = backend.start();
    let (proxy, proxied, direct) = behind_proxy(&*server).await;
    let shop = Shop::new(&proxied);
    proxy.lose_reply_to("order:2");
    let calls = [1, 1, 2].map(|order| rebuild(&shop, order, "index".into(), Action::Succeed));
    let ids = proxied.queue().enqueue_all(calls).await.unwrap();
    assert_eq!((proxy.lost_replies(), ids[1]), (1, ids[0]));
    assert_eq!(counts(&direct).await, [2, 0, 0, 0]);
}

#[on_each_server]
#[tokio::test]
async fn drop_withdraws_the_batch_without_a_reply_and_keeps_earlier_ones(backend: Backend) {
    let server = backend.start();
    let (proxy, proxied, direct) = behind_proxy(&*server).await;
    proxy.freeze_after_the(1, "order:1049");
    let enqueuing = proxied.queue().enqueue_all(orders(&Shop::new(&proxied), 1_050));
    let has_due = async |count| counts(&direct).await == [count, 0, 0, 0];
    poll_until(
        enqueuing,
        eventually("both batches", TIMEOUT, async || has_due(1_050).await),
    )
    .await;
    proxy.thaw();
    eventually("the withdrawal", TIMEOUT, async || has_due(1_000).await).await;
}

#[on_each_server]
#[tokio::test]
async fn error_after_a_confirmed_batch_says_how_many_jobs_stay(backend: Backend) {
    let server = backend.start();
    let (proxy, proxied, direct) = behind_proxy(&*server).await;
    proxy.freeze_before_the(1, "order:1000");
    let error = proxied
        .queue()
        .enqueue_all(orders(&Shop::new(&proxied), 2_001))
        .await
        .unwrap_err();
    assert!(
        error.is_unavailable() && error.to_string().contains("the first 1000 jobs"),
        "{error}"
    );
    assert!(error.to_string().ends_with("the next 1000 may still run"), "{error}");
    assert_eq!((error.enqueued_jobs().len(), error.jobs_in_doubt()), (1_000, 1_000));
    assert_eq!(counts(&direct).await, [1_000, 0, 0, 0]);
}

/// Returns five batches of one job each.
fn large_orders(
    shop: &Shop,
) -> impl Iterator<Item = impl Future<Output = Result<impl lock_runtime::jobs::Queued, ShopError>>> {
    (0..5).map(|order| ship(shop, order, "x".repeat(300_000), Action::Succeed))
}

#[on_each_server]
#[tokio::test]
async fn lists_at_frozen_server_fail_together_and_only_one_is_in_doubt(backend: Backend) {
    let server = backend.start();
    let (proxy, proxied, _) = behind_proxy(&*server).await;
    let shop = Shop::new(&proxied);
    proxy.freeze_before_the(1, "order:0");
    let lists = (0..6).map(|_| proxied.queue().enqueue_all(large_orders(&shop).take(1)));
    let errors = within(UNAVAILABLE_WITHIN + SOON, "the lists", join_all(lists)).await;
    let in_doubt = errors.into_iter().map(|error| error.unwrap_err().jobs_in_doubt());
    assert_eq!(Vec::from_iter(in_doubt), [1, 0, 0, 0, 0, 0]);
}

#[on_each_server]
#[tokio::test]
async fn grace_period_waits_for_list(backend: Backend) {
    let server = backend.start();
    let (proxy, proxied, direct) = behind_proxy(&*server).await;
    proxy.set_rtt(ms(40));
    let list = proxied.queue().enqueue_all(large_orders(&Shop::new(&proxied)));
    let (ids, ()) = tokio::join!(biased; list, proxied.shutdown(LONG));
    assert_eq!(ids.unwrap().len(), 5);
    assert_eq!(counts(&direct).await, [5, 0, 0, 0]);
}

#[on_each_server]
#[tokio::test]
async fn no_batch_begins_after_grace_period(backend: Backend) {
    let server = backend.start();
    let (proxy, proxied, direct) = behind_proxy(&*server).await;
    proxy.freeze_before_the(1, "order:1");
    let shutdown = async {
        eventually("the second batch", TIMEOUT, async || proxy.is_frozen()).await;
        let thaw = async {
            let is_refused = async || poll_immediate(proxied.queue().counts()).await.is_some();
            eventually("the grace period ends", TIMEOUT, is_refused).await;
            proxy.thaw();
        };
        tokio::join!(proxied.shutdown(ms(0)), thaw);
    };
    let shop = Shop::new(&proxied);
    let (list, ()) = tokio::join!(proxied.queue().enqueue_all(large_orders(&shop)), shutdown);
    let error = list.unwrap_err();
    assert!(matches!(error, LockError::Unavailable { .. }), "{error}");
    assert_eq!((error.enqueued_jobs().len(), error.jobs_in_doubt()), (2, 0));
    assert_eq!(counts(&direct).await, [2, 0, 0, 0]);
}

/// A record for each job would let a producer that retries fill a full server further.
#[tokio::test]
async fn list_that_full_redis_refuses_leaves_no_record() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let locks = fixture.builder().outage_timeout(ms(1_000)).connect().await.unwrap();
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    let refused = locks.queue().enqueue_all(orders(&Shop::new(&locks), 50)).await;
    let error = refused.unwrap_err();
    assert!(error.to_string().contains("out of memory"), "{error}");
    assert_eq!(error.jobs_in_doubt(), 0);
    // This waits for any withdrawal.
    locks.shutdown(TIMEOUT).await;
    let keys = server.keys();
    assert!(!keys.iter().any(|key| key.contains("{queue:")), "{keys:?}");
}
