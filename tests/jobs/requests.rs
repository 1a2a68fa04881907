//! The requests that workers and callers send: few when idle, pipelined when busy.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_tests::{Backend, Fixture, Proxy, RedisServer, Server, TIMEOUT, Topology, eventually, on_each_server};

use crate::functions::{ship, ship_short_delay, ship_short_hold};
use crate::support::{
    Action, BELOW_POLL_INTERVAL, POLL, Shop, WorkerTask, assert_exclusive, counts, fail, hold, hold_key, key, ms,
    old_worker, until_dead, until_done, until_postponed, until_unsupported,
};

/// The period in which requests are counted.
const WINDOW: Duration = Duration::from_secs(2);

/// Returns a server, its proxy, a manager behind the proxy, and a direct manager.
async fn behind_proxy(backend: Backend) -> (Box<dyn Server>, Proxy, LockManager, LockManager) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let proxied = LockManager::connect(&proxy.url()).await.unwrap();
    let direct = LockManager::connect(&server.url()).await.unwrap();
    (server, proxy, proxied, direct)
}

/// Waits for the startup requests to pass, and then counts the requests during [`WINDOW`].
async fn requests(proxy: &Proxy) -> usize {
    tokio::time::sleep(Duration::from_millis(500)).await;
    let before = proxy.requests_with("");
    tokio::time::sleep(WINDOW).await;
    proxy.requests_with("") - before
}

#[on_each_server]
#[tokio::test]
async fn idle_worker_sends_few_requests(backend: Backend) {
    let (_server, proxy, proxied, _) = behind_proxy(backend).await;
    let shop = Shop::new(&proxied);
    let worker = shop.work(&proxied);
    until_done(&proxied, shop.enqueue_free(1, "first", Action::Succeed).await).await;
    // On a busy machine, the first window may still have a login.
    eventually("few requests", TIMEOUT, async || requests(&proxy).await <= 6).await;
    worker.stop().await;
}

#[tokio::test]
async fn job_polls_less_often_behind_one_holder_and_keeps_its_place() {
    let check = async |topology| {
        let fixture = Fixture::remote(topology, ms(1)).await;
        let (locks, other, shop) = (
            fixture.manager(),
            fixture.another_manager(),
            Shop::new(fixture.manager()),
        );
        let (guard, _worker) = (hold(other, 7).await, shop.work(locks));
        until_postponed(locks, shop.enqueue(7, "job", Action::Succeed).await).await;
        let polls = || fixture.proxies()[0].requests_with("lock:order:7");
        eventually(
            "a pause that outlasts the position of a call",
            lock_tests::TIMEOUT,
            async || {
                let before = polls();
                tokio::time::sleep(ms(1_600)).await;
                polls() == before
            },
        )
        .await;
        guard.release().await.unwrap();
        let _next = hold(other, 7).await;
        assert_eq!(shop.finished(), ["job"]);
    };
    join_all([Topology::Redis, Topology::Postgres].map(check)).await;
}

#[tokio::test]
async fn direct_call_reads_queue_once_and_writes_no_queue_key() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let proxied = LockManager::connect(&proxy.url()).await.unwrap();
    let shop = Shop::new(&proxied);
    ship(&shop, 7, "direct".into(), Action::Succeed).await.unwrap();
    let queue_keys = |key: &String| key.contains("{queue:");
    assert_eq!(server.keys().iter().filter(|key| queue_keys(key)).count(), 0);
    // A call acquires the lock, checks for unfinished jobs, and releases the lock.
    let requests = || ["lock:order:7", "{queue:"].map(|part| proxy.requests_with(part));
    let before = requests();
    ship(&shop, 7, "direct again".into(), Action::Succeed).await.unwrap();
    assert_eq!(requests(), [before[0] + 2, before[1] + 1]);
    assert!(proxied.inspect(key(7)).await.unwrap().is_none());
}

#[tokio::test]
async fn drained_queue_leaves_few_permanent_keys() {
    let server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let worker = shop.work(&locks);
    for order in 0..20 {
        let job_id = shop.enqueue_free(order, &format!("job {order}"), Action::Succeed).await;
        until_done(&locks, job_id).await;
    }
    worker.stop().await;
    // Ignore the keys that expire within ten minutes, such as job outcomes.
    let mut keys = server.keys();
    keys.retain(|key| server.ttl(key).is_none_or(|ttl| ttl > Duration::from_secs(600)));
    assert!(keys.len() <= 12, "{keys:?}");
    assert!(!keys.iter().any(|key| key.contains("order:")), "{keys:?}");
}

#[on_each_server]
#[tokio::test]
async fn worker_at_full_concurrency_does_not_poll(backend: Backend) {
    let (_server, proxy, proxied, direct) = behind_proxy(backend).await;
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

#[on_each_server]
#[tokio::test]
async fn worker_backs_off_while_server_refuses_connections(backend: Backend) {
    let (_server, proxy, proxied, _) = behind_proxy(backend).await;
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

#[on_each_server]
#[tokio::test]
async fn workers_do_not_poll_for_unsupported_jobs(backend: Backend) {
    let (_server, proxy, proxied, direct) = behind_proxy(backend).await;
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

#[tokio::test]
async fn worker_with_backlog_pipelines_polls() {
    // A connection without replies soon counts as stalled, and sends no more. A busy machine can
    // miss that moment, so the whole attempt is repeated.
    eventually("two polls are in flight", TIMEOUT * 8, async || {
        let fixture = Fixture::remote(Topology::Postgres, ms(20)).await;
        let (shop, proxy) = (Shop::new(fixture.manager()), &fixture.proxies()[0]);
        join_all((0..8).map(|order| shop.enqueue_free(order, "gate", Action::Gate))).await;
        let _worker = WorkerTask::start(shop.worker(fixture.manager()).concurrency(4));
        shop.until_running(4).await;
        proxy.swallow_replies(true);
        let before = proxy.requests_with(POLL);
        let both = async {
            for polls in 1..=2 {
                shop.open_gate(1);
                while proxy.requests_with(POLL) < before + polls {
                    tokio::time::sleep(ms(5)).await;
                }
            }
        };
        tokio::time::timeout(WINDOW, both).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn worker_with_high_latency_batches_its_polls() {
    const CONCURRENCY: usize = 64;
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, ms(40)).await;
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        join_all((0..CONCURRENCY as u64).map(async |order| {
            let holder = hold(locks, order).await;
            shop.enqueue(order, "first", Action::Gate).await;
            shop.enqueue(order, "second", Action::Gate).await;
            holder.release().await.unwrap();
        }))
        .await;
        let worker = WorkerTask::start(shop.worker(locks).concurrency(CONCURRENCY));
        shop.until_running(CONCURRENCY).await;

        // Count polls by the error text for unsupported jobs, which only poll requests contain.
        let polls = || fixture.proxies()[0].requests_with("no worker could run");
        let before = polls();
        shop.open_gate(CONCURRENCY);
        shop.until_started(2 * CONCURRENCY).await;
        let polls = polls() - before;
        assert!(
            (1..CONCURRENCY / 2).contains(&polls),
            "{polls} requests for {CONCURRENCY} jobs"
        );
        shop.open_gate(CONCURRENCY);
        worker.stop().await;
        assert_exclusive(&shop);
    }
}

#[tokio::test]
async fn worker_with_backlog_polls_before_last_job_is_settled() {
    // Statements are pipelined only to a distant server.
    let fixture = Fixture::remote(Topology::Postgres, ms(20)).await;
    let (shop, proxy) = (Shop::new(fixture.manager()), &fixture.proxies()[0]);
    let mut job_ids = Vec::new();
    for order in [1, 2] {
        job_ids.push(shop.enqueue_retrying(order, "gated", Action::Gate).await);
    }
    let is_due = async || counts(fixture.manager()).await == [2, 0, 0, 0];
    eventually("both are due", TIMEOUT, is_due).await;
    let worker = WorkerTask::start(shop.worker(fixture.manager()).concurrency(1));
    shop.until_running(1).await;
    let polls = || proxy.requests_with("no worker could run");
    let before = polls();
    proxy.freeze();
    shop.open_gate(2);
    eventually("it polls", BELOW_POLL_INTERVAL, async || polls() > before).await;
    proxy.thaw();
    for job_id in job_ids {
        until_done(fixture.manager(), job_id).await;
    }
    worker.stop().await;
    assert_eq!(shop.max_running(), 1);
}

#[tokio::test]
async fn client_clock_is_never_sent_to_redis() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let locks = LockManager::connect(&proxy.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let worker = WorkerTask::start(shop.worker(&locks).job_ttl(ms(500)));
    // These jobs go through every step: enqueue, lease, renewal, lost lease, postponement, dead
    // letter and retry.
    let good = shop.enqueue_free(1, "good", Action::Sleep { ms: 900 }).await;
    until_done(&locks, good).await;
    let guard = hold_key(&locks, "brief:2").await;
    let lost = ship_short_hold(&shop, 2, "lost".into(), Action::HangOnce)
        .await
        .unwrap();
    guard.release().await.unwrap();
    until_done(&locks, lost.id().unwrap()).await;
    let guard = hold(&locks, 3).await;
    let hopeless = ship_short_delay(&shop, 3, "hopeless".into(), fail()).await;
    let hopeless = hopeless.unwrap().id().unwrap();
    until_postponed(&locks, hopeless).await;
    guard.release().await.unwrap();
    until_dead(&locks, hopeless).await;
    assert!(locks.queue().retry(hopeless).await.unwrap());
    locks.queue().counts().await.unwrap();
    worker.stop().await;

    // Search for the first six digits of the Unix time, which are the same in any unit. Also try
    // the adjacent hours, in case the digits changed during the test.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    for clock in [now, now - 3_600, now + 3_600] {
        let digits = (clock / 10_000).to_string();
        let sent = proxy.requests_with(&format!("\n{digits}"));
        assert_eq!(sent, 0, "{sent} requests have an argument that looks like a time");
    }
    assert!(
        proxy.requests_with("{queue:") > 10,
        "too few requests were sent to prove anything"
    );
}
