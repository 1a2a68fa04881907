//! Jobs and results that fill a link of 4 Mbit/s for longer than any timeout cost no lease, and
//! fail no call.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::try_join_all;
use lock_runtime::jobs::{JobOutcome, JobState};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{Backend, Proxy, Server, TIMEOUT, at_rate, on_each_server, within};
use tokio::time::sleep;
use tokio_postgres::NoTls;

use crate::functions::ship;
use crate::support::{Action, Shop, counts, ms};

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
    let small = (0..100).map(|_| list(1, 5_000));
    let lists = [list(1, LARGEST), list(130, 5_000), list(50, 5_000), list(50, 5_000)];
    let all = try_join_all(lists.into_iter().chain(small));
    beside_locks(&locks, all).await.unwrap();
    assert_eq!(counts(&locks).await, [331, 0, 0, 0]);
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

#[tokio::test]
async fn locked_job_table_holds_up_no_large_result() {
    let server = Backend::Postgres.start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let (client, connection) = tokio_postgres::connect(&server.url(), NoTls).await.unwrap();
    tokio::spawn(connection);
    client
        .batch_execute("BEGIN; LOCK TABLE distributed_lock.job")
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
