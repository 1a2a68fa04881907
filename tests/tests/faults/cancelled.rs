//! A call that is cancelled at any await point frees its lock within milliseconds.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{
    DropPoint, Fixture, RedisServer, drop_at, drop_at_each_await, each_backend, each_topology, eventually, poll_until,
    spawn,
};

use crate::support::{CountsItsDrop, LATE, LONG, SOON};

/// More drop points than a release has.
const MANY: usize = 200;

/// Nobody holds `key`, soon.
async fn is_free_soon(fixture: &Fixture, key: &str) {
    eventually("the lock is free", SOON, async || {
        fixture.another_manager().inspect(key).await.unwrap().is_none()
    })
    .await;
}

/// A body with five await points.
async fn body(runs: &AtomicUsize) {
    let _dropped = CountsItsDrop(runs);
    for _ in 0..4 {
        tokio::task::yield_now().await;
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
}

#[distributed_lock(key = "job", ttl = "10m", manager = locks)]
async fn annotated(locks: &LockManager, runs: &AtomicUsize) -> Result<(), LockError> {
    body(runs).await;
    Ok(())
}

#[distributed_lock(key = "job", ttl = "10m", on_conflict = "retry", wait = "20s", manager = locks)]
async fn waiting(locks: &LockManager, runs: &AtomicUsize) -> Result<(), LockError> {
    body(runs).await;
    Ok(())
}

/// Drops `call` at each await, until one gets through. Each time the lock is free soon.
async fn given_up_anywhere<F: Future>(fixture: &Fixture, call: impl Fn() -> F) {
    drop_at_each_await(call, async || is_free_soon(fixture, "job").await).await;
    is_free_soon(fixture, "job").await;
}

#[tokio::test]
async fn an_annotated_call_given_up_anywhere_leaves_the_lock_free() {
    each_backend(async |fixture| {
        let runs = AtomicUsize::new(0);
        given_up_anywhere(&fixture, || annotated(fixture.manager(), &runs)).await;
    })
    .await;
}

#[tokio::test]
async fn a_run_given_up_anywhere_leaves_the_lock_free() {
    each_backend(async |fixture| {
        let runs = AtomicUsize::new(0);
        given_up_anywhere(&fixture, || fixture.manager().lock("job").ttl(LONG).run(body(&runs))).await;
    })
    .await;
}

#[tokio::test]
async fn an_acquire_given_up_anywhere_leaves_the_lock_free() {
    each_backend(async |fixture| {
        given_up_anywhere(&fixture, || async {
            drop(fixture.manager().lock("job").ttl(LONG).acquire().await.unwrap());
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn a_release_given_up_anywhere_leaves_the_lock_free() {
    each_backend(async |fixture| {
        for point in DropPoint::all().take(MANY) {
            let guard = fixture.manager().lock("job").ttl(LONG).acquire().await.unwrap();
            let done = drop_at(point, guard.release()).await.is_some();
            is_free_soon(&fixture, "job").await;
            if done {
                return;
            }
        }
        panic!("the release was not done after {MANY} drop points");
    })
    .await;
}

#[tokio::test]
async fn a_call_given_up_anywhere_over_a_slow_network_leaves_the_lock_free() {
    each_topology(Duration::from_millis(20), async |fixture| {
        let runs = AtomicUsize::new(0);
        let locks = fixture.builder().default_ttl(LONG).connect().await.unwrap();
        // It waits, because a dropped request may still be in flight; but not for the ttl of a lock
        // that was left behind.
        let is_free = async || {
            fixture
                .another_manager()
                .lock("job")
                .wait(LATE)
                .run(async {})
                .await
                .unwrap()
        };
        drop_at_each_await(|| waiting(&locks, &runs), &is_free).await.unwrap();
        // This call does not wait, so a request of the one before may end it early with a conflict.
        let last = drop_at_each_await(|| annotated(&locks, &runs), &is_free).await;
        assert!(last.as_ref().err().is_none_or(LockError::is_conflict), "{last:?}");
        is_free().await;
    })
    .await;
}

#[tokio::test]
async fn a_waiting_call_given_up_anywhere_leaves_the_lock_to_the_others() {
    each_backend(async |fixture| {
        for point in DropPoint::all().take(20) {
            let guard = fixture.another_manager().lock("job").ttl(LONG).acquire().await.unwrap();
            let waiting = fixture.manager().lock("job").ttl(LONG).wait(LONG).acquire();
            let given_up = tokio::time::timeout(Duration::from_millis(100), drop_at(point, waiting));
            assert!(!matches!(given_up.await, Ok(Some(_))), "two hold the lock");
            guard.release().await.unwrap();
            is_free_soon(&fixture, "job").await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_waiter_given_up_when_the_lock_comes_free_does_not_keep_it() {
    each_backend(async |fixture| {
        for _ in 0..20 {
            let guard = fixture.another_manager().lock("job").ttl(LONG).acquire().await.unwrap();
            let manager = fixture.manager().clone();
            let waiting = spawn(async move { manager.lock("job").ttl(LONG).wait(LONG).acquire().await });
            tokio::task::yield_now().await;
            // The release and the end of the waiter race.
            let (released, ()) = tokio::join!(guard.release(), async { waiting.abort() });
            released.unwrap();
            let _ = waiting.await;
            is_free_soon(&fixture, "job").await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_task_aborted_in_its_body_leaves_the_lock_free() {
    each_backend(async |fixture| {
        for point in 0..5 {
            let reached = Arc::new(tokio::sync::Notify::new());
            let manager = fixture.manager().clone();
            let here = Arc::clone(&reached);
            let task = spawn(async move {
                let body = async {
                    for _ in 0..point {
                        tokio::task::yield_now().await;
                    }
                    here.notify_one();
                    std::future::pending::<()>().await;
                };
                manager.lock("job").ttl(LONG).run(body).await
            });
            reached.notified().await;
            assert!(fixture.manager().inspect("job").await.unwrap().is_some());
            task.abort();
            assert!(task.await.unwrap_err().is_cancelled());
            is_free_soon(&fixture, "job").await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_aborted_at_any_time_leave_their_locks_free() {
    each_backend(async |fixture| {
        let mut tasks = Vec::new();
        for number in 0..200_u64 {
            let manager = fixture.manager().clone();
            let task = spawn(async move {
                let runs = AtomicUsize::new(0);
                manager
                    .lock(format!("job:{}", number % 10))
                    .ttl(LONG)
                    .wait(LATE)
                    .run(body(&runs))
                    .await
            });
            let abort = task.abort_handle();
            spawn(async move {
                tokio::time::sleep(Duration::from_micros(number * 97 % 5_000)).await;
                abort.abort();
            });
            tasks.push(task);
        }
        for task in tasks {
            let _ = task.await;
        }
        for key in 0..10 {
            is_free_soon(&fixture, &format!("job:{key}")).await;
        }
    })
    .await;
}

#[tokio::test]
async fn what_a_cancelled_body_owns_is_dropped_while_the_lock_is_held() {
    /// Looks for the lock's key when it is dropped.
    struct Looks<'a>(&'a RedisServer, &'a AtomicUsize);
    impl Drop for Looks<'_> {
        fn drop(&mut self) {
            self.1
                .store(if self.0.exists("lock:job") { 1 } else { 2 }, Ordering::SeqCst);
        }
    }
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let (seen, entered) = (AtomicUsize::new(0), tokio::sync::Notify::new());
    let call = fixture.manager().lock("job").run(async {
        let _looks = Looks(server, &seen);
        entered.notify_one();
        std::future::pending::<()>().await;
    });
    poll_until(call, entered.notified()).await;
    assert_eq!(
        seen.load(Ordering::SeqCst),
        1,
        "1: the lock was held, 2: it was not, 0: not dropped"
    );
    is_free_soon(&fixture, "job").await;
}
