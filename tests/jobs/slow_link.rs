//! Jobs and results that fill a link of 4 Mbit/s for longer than any timeout cost no lease, and
//! fail no call.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::{join_all, try_join_all};
use lock_runtime::jobs::{JobOutcome, JobState};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::in_schema;
use lock_tests::{
    Backend, Proxy, RedisServer, Remote, Server, TIMEOUT, Topology, at_rate, eventually, on_each_server, within,
};
use tokio::time::sleep;
use tokio_postgres::NoTls;

use crate::functions::ship;
use crate::support::{Action, Shop, WorkerTask, counts, ms};

const LARGEST: usize = 1_040_000;

async fn behind_slow_link(server: &dyn Server) -> (Proxy, LockManager) {
    let proxy = Proxy::to(server);
    let locks = LockManager::connect(proxy.url()).await.unwrap();
    proxy.set_rtt(ms(20));
    proxy.set_bandwidth(4_000_000);
    (proxy, locks)
}

/// Awaits `transfers` while `locks` holds a short lease, and makes one call after the other.
async fn beside_locks<T>(locks: &LockManager, transfers: impl Future<Output = T>) -> T {
    let held = locks.lock("held").ttl(ms(3_000)).acquire().await.unwrap();
    let calls = async {
        loop {
            locks.lock("called").run(sleep(ms(100))).await.unwrap();
        }
    };
    let output = tokio::select! {
        output = within(3 * TIMEOUT, "the transfers", transfers) => output,
        () = calls => unreachable!(),
    };
    assert!(held.lease().is_held());
    output
}

#[on_each_server]
#[tokio::test]
async fn many_lists_and_large_job_are_enqueued(backend: Backend) {
    let server = backend.start();
    let (_proxy, locks) = behind_slow_link(&*server).await;
    let shop = Shop::new(&locks);
    let list = |jobs: u64, bytes: usize| {
        let calls = (0..jobs).map(|order| ship(&shop, order, "x".repeat(bytes), Action::Succeed));
        locks.queue().enqueue_all(calls)
    };
    let small = (0..200).map(|_| list(1, 5_000));
    let lists = [list(1, LARGEST), list(130, 5_000), list(50, 5_000), list(50, 5_000)];
    let all = try_join_all(lists.into_iter().chain(small));
    beside_locks(&locks, all).await.unwrap();
    assert_eq!(counts(&locks).await, [431, 0, 0, 0]);
}

/// On Redis, small jobs share the connection of lock requests.
#[tokio::test]
async fn lock_request_passes_most_of_the_small_jobs() {
    let server = Backend::Redis.start();
    let (_proxy, locks) = behind_slow_link(&*server).await;
    let shop = Shop::new(&locks);
    let stored = AtomicUsize::new(0);
    let enqueue = async |order| {
        let call = ship(&shop, order, "x".repeat(20_000), Action::Succeed);
        locks.queue().enqueue(call).await?;
        Ok::<_, LockError>(stored.fetch_add(1, Ordering::Relaxed))
    };
    let count = || stored.load(Ordering::Relaxed);
    let passing = async {
        eventually("the first job", TIMEOUT, async || count() > 0).await;
        let before = count();
        locks.lock("called").run(async { count() - before }).await
    };
    let (_, ahead) = tokio::try_join!(try_join_all((0..80).map(enqueue)), passing).unwrap();
    assert!(ahead < 40, "{ahead} jobs were ahead of the lock request");
}

/// A dead connection is as silent as a slow upload, so it may use up the time of one.
async fn enqueue_on_dead_connections(topology: Topology) {
    let remote = Remote::start(topology, ms(0));
    let locks = LockManager::connect(remote.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let enqueue = |order| {
        let call = ship(&shop, order, "x".repeat(LARGEST), Action::Succeed);
        locks.queue().enqueue(call)
    };
    enqueue(1).await.unwrap();
    for proxy in remote.proxies() {
        proxy.set_rtt(ms(100));
        proxy.hold_back();
    }
    if let Err(error) = enqueue(2).await {
        assert!(error.is_unavailable(), "{error}");
    }
    let id = enqueue(3).await.unwrap();
    assert!(locks.queue().get(id).await.unwrap().is_some());
}

#[tokio::test]
async fn dead_connection_of_upload_is_replaced() {
    let topologies = [Topology::Redis, Topology::Postgres, Topology::PgBouncer];
    join_all(topologies.map(enqueue_on_dead_connections)).await;
}

#[on_each_server]
#[tokio::test]
async fn worker_runs_large_jobs_once_while_callers_wait_for_them(backend: Backend) {
    let server = backend.start();
    let near = LockManager::connect(server.url()).await.unwrap();
    let shop = Shop::new(&near);
    let calls = (0..3).map(|order| ship(&shop, order, order.to_string().repeat(LARGEST), Action::Succeed));
    let ids = near.queue().enqueue_all(calls).await.unwrap();
    let (_proxy, locks) = behind_slow_link(&*server).await;
    let queue = locks.queue();
    let outcomes = beside_locks(&locks, async {
        let _worker = shop.work(&locks);
        try_join_all(ids.iter().map(|id| queue.wait(*id))).await.unwrap()
    });
    assert_eq!(outcomes.await, [const { JobOutcome::Done }; 3]);
    assert_eq!(shop.started().len(), 3);
}

#[on_each_server]
#[tokio::test]
async fn large_jobs_are_read(backend: Backend) {
    let server = backend.start();
    let near = LockManager::connect(server.url()).await.unwrap();
    let shop = Shop::new(&near);
    let calls = (0..12).map(|order| ship(&shop, order, "x".repeat(200_000), Action::Succeed));
    let ids = near.queue().enqueue_all(calls).await.unwrap();
    let (_proxy, locks) = behind_slow_link(&*server).await;
    let queue = locks.queue();
    let jobs = try_join_all(ids.iter().map(|id| queue.get(*id)));
    let jobs = beside_locks(&locks, jobs).await.unwrap();
    let page = beside_locks(&locks, queue.list(JobState::Due, 0, 12)).await.unwrap();
    assert_eq!(page.len(), 12);
    for (got, listed) in jobs.into_iter().zip(page) {
        assert!(got.unwrap().arguments() == listed.arguments());
    }
}

/// Stores a page of jobs that takes six seconds on the slow link, which is longer than any timeout.
async fn store_large_page(url: String) {
    let near = LockManager::connect(url).await.unwrap();
    let shop = Shop::new(&near);
    let calls = (0..15).map(|order| ship(&shop, order, "x".repeat(200_000), Action::Succeed));
    near.queue().enqueue_all(calls).delay(ms(3_600_000)).await.unwrap();
}

#[on_each_server]
#[tokio::test]
async fn requests_behind_large_page_wait_for_it(backend: Backend) {
    let server = backend.start();
    store_large_page(server.url()).await;
    let (_proxy, locks) = behind_slow_link(&*server).await;
    let shop = Shop::new(&locks);
    let queue = locks.queue();
    let enqueue = |bytes| queue.enqueue(ship(&shop, 20, "x".repeat(bytes), Action::Succeed));
    enqueue(1).await.unwrap();
    let behind = async {
        sleep(ms(500)).await;
        tokio::try_join!(enqueue(1), enqueue(40_000), queue.counts())
    };
    let (page, _) = tokio::try_join!(queue.list(JobState::Scheduled, 0, 15), behind).unwrap();
    assert_eq!(page.len(), 15);
    assert_eq!(counts(&locks).await, [3, 0, 0, 0]);
}

/// A pooler's session has one statement in flight, so nothing reaches the server beside the page.
#[tokio::test]
async fn job_lease_is_extended_beside_large_page() {
    let remote = Remote::start(Topology::PgBouncer, ms(0));
    store_large_page(remote.url()).await;
    let locks = LockManager::connect(remote.url()).await.unwrap();
    let near = LockManager::connect(remote.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let _worker = WorkerTask::start(shop.worker(&locks).job_ttl(ms(4_000)));
    let queue = locks.queue();
    let id = queue
        .enqueue(ship(&shop, 50, "gate".into(), Action::Gate))
        .await
        .unwrap();
    shop.until_running(1).await;
    remote.proxies()[0].set_bandwidth(4_000_000);
    let _other = WorkerTask::start(shop.worker(&near).poll_interval(ms(500)));
    let (page, ()) = tokio::join!(queue.list(JobState::Scheduled, 0, 15), async {
        sleep(ms(400)).await;
        shop.open_gate(2);
    });
    assert_eq!(page.unwrap().len(), 15);
    assert_eq!(queue.wait(id).await.unwrap(), JobOutcome::Done);
    assert_eq!(shop.runs("gate"), 1);
}

#[on_each_server]
#[tokio::test]
async fn outage_ends_download_and_requests_behind_it(backend: Backend) {
    let server = backend.start();
    store_large_page(server.url()).await;
    let (proxy, locks) = behind_slow_link(&*server).await;
    let shop = Shop::new(&locks);
    let queue = locks.queue();
    let enqueue = |bytes| queue.enqueue(ship(&shop, 20, "x".repeat(bytes), Action::Succeed));
    let behind = async {
        sleep(ms(4_500)).await;
        proxy.freeze();
        tokio::join!(enqueue(1), enqueue(40_000))
    };
    let all = async { tokio::join!(queue.list(JobState::Scheduled, 0, 15), behind) };
    let (page, (small, large)) = within(ms(20_000), "the errors", all).await;
    for error in [page.unwrap_err(), small.unwrap_err(), large.unwrap_err()] {
        assert!(error.is_unavailable(), "{error}");
    }
}

#[tokio::test]
async fn download_that_outlasts_shutdown_may_be_retried() {
    let server = Backend::Redis.start();
    store_large_page(server.url()).await;
    let (proxy, locks) = behind_slow_link(&*server).await;
    proxy.set_bandwidth(1_000_000);
    let queue = locks.queue();
    let (page, _) = tokio::join!(queue.list(JobState::Scheduled, 0, 15), async {
        sleep(ms(500)).await;
        locks.shutdown(ms(0)).await
    });
    let error = page.unwrap_err();
    assert!(error.retry_after().is_some(), "{error}");
}

#[tokio::test]
async fn worker_runs_large_jobs_without_limit_of_their_size() {
    let server = Backend::Redis.start();
    let builder = LockManager::builder().url(server.url()).max_job_size(usize::MAX);
    let locks = builder.connect().await.unwrap();
    let shop = Shop::new(&locks);
    let _worker = shop.work(&locks);
    let queue = locks.queue();
    let run = async |order| {
        let call = ship(&shop, order, "x".repeat(40_000), Action::Succeed);
        queue.wait(queue.enqueue(call).await?).await
    };
    let outcomes = within(TIMEOUT, "the jobs", try_join_all((0..50).map(run))).await;
    assert_eq!(outcomes.unwrap(), [const { JobOutcome::Done }; 50]);
}

#[distributed_lock(key = "report:<id>", once = "1h", fingerprint = (), ttl = "3s", manager = locks)]
async fn report(locks: &LockManager, runs: &AtomicUsize, id: u8) -> Result<String, LockError> {
    runs.fetch_add(1, Ordering::Relaxed);
    Ok(id.to_string().repeat(LARGEST))
}

#[on_each_server]
#[tokio::test]
async fn large_results_are_stored_and_read(backend: Backend) {
    let server = backend.start();
    let (_proxy, locks) = behind_slow_link(&*server).await;
    let near = LockManager::connect(server.url()).await.unwrap();
    let runs = AtomicUsize::new(0);
    let reports = |locks, ids: [u8; 3]| try_join_all(ids.map(|id| report(locks, &runs, id)));
    let expected = reports(&near, [1, 2, 3]).await.unwrap();
    let both = async {
        assert!(report(&locks, &runs, 1).await? == expected[0]);
        tokio::try_join!(reports(&locks, [1, 2, 2]), reports(&locks, [4, 5, 6]))
    };
    let (read, stored) = beside_locks(&locks, both).await.unwrap();
    assert!(read[..2] == expected[..2] && read[2] == expected[1]);
    assert!(reports(&near, [4, 5, 6]).await.unwrap() == stored);
    assert_eq!(runs.into_inner(), 6);
}

#[on_each_server]
#[tokio::test]
async fn large_result_is_read_after_connections_have_died(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let locks = LockManager::connect(proxy.url()).await.unwrap();
    let runs = AtomicUsize::new(0);
    let expected = report(&locks, &runs, 1).await.unwrap();
    assert!(report(&locks, &runs, 1).await.unwrap() == expected);
    proxy.set_bandwidth(4_000_000);
    proxy.hold_back();
    assert!(report(&locks, &runs, 1).await.unwrap() == expected);
    assert_eq!(runs.into_inner(), 1);
}

/// Without a password, the server's refusal is the reply to a connection's first command.
#[tokio::test]
async fn large_transfers_share_first_connection_of_full_redis() {
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let enqueue = |bytes| {
        locks
            .queue()
            .enqueue(ship(&shop, 1, "x".repeat(bytes), Action::Succeed))
    };
    enqueue(1).await.unwrap();
    server.cli(&["CONFIG", "SET", "maxclients", "1"]);
    enqueue(40_000).await.unwrap();
    let runs = AtomicUsize::new(0);
    let first = report(&locks, &runs, 1).await.unwrap();
    assert!(report(&locks, &runs, 1).await.unwrap() == first);
    assert_eq!(runs.into_inner(), 1);
}

/// The call's own time may be used up by then, so it must not begin again.
#[tokio::test]
async fn fetch_of_large_result_is_repeated_within_its_turn() {
    let server = Backend::Postgres.start();
    let proxy = Proxy::to(&*server);
    let locks = LockManager::connect(proxy.url()).await.unwrap();
    let runs = AtomicUsize::new(0);
    let expected = report(&locks, &runs, 1).await.unwrap();
    let acquires = proxy.requests_with("\"acquire\"");
    proxy.lose_reply_to("recall");
    assert!(report(&locks, &runs, 1).await.unwrap() == expected);
    assert_eq!(proxy.lost_replies(), 1);
    assert_eq!(proxy.requests_with("\"acquire\""), acquires + 1);
}

#[tokio::test]
async fn locked_job_table_holds_up_no_large_result() {
    let server = Backend::Postgres.start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let (client, connection) = tokio_postgres::connect(&server.url(), NoTls).await.unwrap();
    tokio::spawn(connection);
    client
        .batch_execute(&in_schema("BEGIN; LOCK TABLE distributed_lock.job"))
        .await
        .unwrap();
    let shop = Shop::new(&locks);
    let _worker = shop.work(&locks);
    let enqueue = |order: u32| {
        locks
            .queue()
            .enqueue(ship(&shop, order.into(), "x".to_owned(), Action::Succeed))
    };
    let runs = AtomicUsize::new(0);
    let results = async {
        // Until the first request has met the table's lock, nothing is known of it.
        enqueue(0).await.unwrap_err();
        for id in [1, 2, 1, 2] {
            report(&locks, &runs, id).await.unwrap();
        }
    };
    tokio::select! {
        () = results => assert_eq!(runs.load(Ordering::Relaxed), 2),
        _ = at_rate(10, 600, enqueue) => panic!("the results have waited for the table"),
    }
}
