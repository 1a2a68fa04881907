//! Renewal keeps a lock for longer than its ttl, even if the application blocks its runtime.

use std::thread;
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, current_lease, held, ms, threaded_runtime};
use lock_tests::{Backend, Fixture, each_backend, eventually, on_each_server};
use tokio::runtime::Runtime;

/// The ttl is short, because the test must block for longer than it.
const TTL: Duration = ms(1500);
const BLOCKED: Duration = ms(4000);

/// Blocks all workers of `runtime` for longer than the ttl. The key must exist throughout, and the
/// lease must still be held.
fn assert_lease_survives_blocked_workers(backend: Backend, runtime: &Runtime, workers: usize) {
    let server = backend.start();
    let guard = runtime.block_on(async {
        let manager = LockManager::connect(&server.url()).await.unwrap();
        manager.lock("job").ttl(TTL).acquire().await.unwrap()
    });
    let start = Instant::now();
    let blocked: Vec<_> = (0..workers)
        .map(|_| runtime.spawn(async { thread::sleep(BLOCKED) }))
        .collect();
    while start.elapsed() < BLOCKED {
        assert!(server.is_held("lock:job"), "gone after {:?}", start.elapsed());
        thread::sleep(ms(20));
    }
    for task in blocked {
        runtime.block_on(task).unwrap();
    }
    guard.lease().ensure_held().unwrap();
}

#[on_each_server]
#[test]
fn lease_survives_all_workers_blocked_beyond_ttl(backend: Backend) {
    assert_lease_survives_blocked_workers(backend, &threaded_runtime(), 2);
}

#[tokio::test]
async fn body_longer_than_ttl_excludes_other_callers() {
    const TTL: Duration = ms(3000);
    #[distributed_lock(key = "job", ttl = "3s", renew = "250ms", manager = locks)]
    async fn long(locks: &LockManager) -> Result<Instant, LockError> {
        let begun = Instant::now();
        while begun.elapsed() < TTL + ms(600) {
            assert!(current_lease().is_held());
            tokio::time::sleep(ms(10)).await;
        }
        Ok(Instant::now())
    }
    each_backend(async |fixture| {
        let others_never_get_it = async {
            eventually("the body has begun", BELOW_DEFAULT_WAIT, async || {
                held(fixture.manager(), "job").await
            })
            .await;
            loop {
                let attempt = fixture.another_manager().lock("job").try_acquire().await.unwrap();
                if attempt.is_some() {
                    return Instant::now();
                }
                tokio::time::sleep(ms(10)).await;
            }
        };
        let (ended, taken) = tokio::join!(long(fixture.manager()), others_never_get_it);
        assert!(taken >= ended.unwrap(), "somebody else got the lock while the body ran");
    })
    .await;
}

#[tokio::test]
async fn lease_survives_body_that_blocks_thread_beyond_ttl() {
    #[distributed_lock(key = "job", ttl = "3s", renew = "250ms", manager = locks)]
    async fn blocks(locks: &LockManager) -> Result<bool, LockError> {
        // Blocks the only thread of this runtime.
        std::thread::sleep(ms(3600));
        Ok(current_lease().is_held())
    }
    each_backend(async |fixture: Fixture| assert!(blocks(fixture.manager()).await.unwrap())).await;
}

#[tokio::test]
async fn hundred_leases_stay_held_beyond_ttl() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let hold = |number: u32| {
            locks
                .lock(format!("job:{number}"))
                .ttl(ms(4000))
                .renew_every(ms(400))
                .acquire()
        };
        let guards: Vec<_> = futures_util::future::join_all((0..100).map(hold)).await;
        let guards: Vec<_> = guards.into_iter().map(Result::unwrap).collect();
        let begun = Instant::now();
        while begun.elapsed() < ms(4600) {
            assert!(guards.iter().all(|guard| guard.lease().is_held()));
            tokio::time::sleep(ms(20)).await;
        }
        // Releases one at a time, so that no request times out on a busy machine.
        for guard in guards {
            guard.release().await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn every_key_of_lease_stays_held_beyond_ttl() {
    each_backend(async |fixture| {
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let guard = one.lock_all(["a", "b"]).ttl(ms(3_000)).acquire().await.unwrap();
        tokio::time::sleep(ms(3_500)).await;
        assert!(guard.lease().is_held());
        assert!(held(two, "a").await && held(two, "b").await);
    })
    .await;
}
