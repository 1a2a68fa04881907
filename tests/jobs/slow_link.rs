//! Jobs and results that fill a link of 4 Mbit/s for longer than any timeout cost no lease, and
//! fail no call.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::try_join_all;
use lock_runtime::jobs::JobOutcome;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{Backend, Proxy, Server, TIMEOUT, on_each_server, within};
use tokio::time::sleep;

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
    // A manager's first result may take the connection for locks.
    assert!(report(&locks, &runs, 1).await.unwrap() == expected[0]);
    let both = async { tokio::try_join!(reports(&locks, [1, 2, 2]), reports(&locks, [4, 5, 6])) };
    let (read, stored) = beside_locks(&locks, both).await.unwrap();
    assert!(read[..2] == expected[..2] && read[2] == expected[1]);
    assert!(reports(&near, [4, 5, 6]).await.unwrap() == stored);
    assert_eq!(runs.into_inner(), 6);
}
