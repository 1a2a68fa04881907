//! How `"retry"` waits, and what ends the wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lock_runtime::{LockError, LockGuard, LockManager, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, Count, free_soon, ms, soon};
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually, poll_until, spawn, until_waited_for};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Waits for the lock. It polls so rarely that only a notification can wake it in time.
#[distributed_lock(key = "job", on_conflict = "retry", wait = "60s", backoff = "50s..55s", manager = locks)]
async fn woken(locks: LockManager) -> Result<Instant, LockError> {
    Ok(Instant::now())
}

/// Polls with the default backoff.
#[distributed_lock(key = "job", on_conflict = "retry", wait = "60s", manager = locks)]
async fn checking(locks: LockManager) -> Result<Instant, LockError> {
    Ok(Instant::now())
}

/// Starts a call, and returns once it is in the wait queue.
async fn waiting(locks: &LockManager) -> JoinHandle<Result<Instant, LockError>> {
    let mut call = Box::pin(woken(locks.clone()));
    poll_until(&mut call, until_waited_for(locks, "job")).await;
    spawn(call)
}

async fn hold(locks: &LockManager) -> LockGuard {
    locks.lock("job").ttl(Duration::from_secs(60)).acquire().await.unwrap()
}

#[tokio::test]
async fn waiter_polls_for_lock_deleted_by_foreign_client() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    server.cli(&["SET", "lock:job", "somebody-else", "NX", "PX", "60000"]);
    let mut call = Box::pin(checking(fixture.manager().clone()));
    assert!(tokio::time::timeout(ms(300), call.as_mut()).await.is_err());
    server.cli(&["DEL", "lock:job"]);
    soon("the waiter polls", call).await.unwrap();
}

#[tokio::test]
async fn retry_conflicts_when_wait_ends() {
    #[distributed_lock(key = "job", on_conflict = "retry", wait = "700ms", backoff = "50s..55s", manager = locks)]
    async fn impatient(locks: &LockManager, ran: &Count) -> Result<(), LockError> {
        ran.add();
        Ok(())
    }
    each_backend(async |fixture| {
        let _holder = hold(fixture.another_manager()).await;
        let (ran, begun) = (Count::default(), Instant::now());
        let error = impatient(fixture.manager(), &ran).await.unwrap_err();
        let waited = begun.elapsed();
        assert!(error.is_conflict(), "{error:?}");
        assert!(waited >= ms(700), "it gave up after {waited:?}");
        assert!(waited < ms(700) + BELOW_DEFAULT_WAIT, "it gave up after {waited:?}");
        assert_eq!(ran.get(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retry_uses_default_wait_of_manager() {
    #[distributed_lock(key = "job", on_conflict = "retry", manager = locks)]
    async fn patient(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let fixture = Fixture::memory().await;
    let _holder = hold(fixture.another_manager()).await;
    let locks = fixture.builder().default_wait(ms(600)).connect().await.unwrap();
    let begun = Instant::now();
    let error = soon("the wait ends", patient(&locks)).await.unwrap_err();
    assert!(error.is_conflict(), "{error:?}");
    assert!(begun.elapsed() >= ms(600));
}

#[tokio::test]
async fn all_waiters_acquire_lock_without_overlap() {
    #[distributed_lock(key = "job", on_conflict = "retry", wait = "60s", manager = locks)]
    async fn alone(locks: LockManager, inside: Arc<AtomicBool>) -> Result<(), LockError> {
        assert!(!inside.swap(true, Ordering::SeqCst), "two bodies at once");
        tokio::time::sleep(ms(5)).await;
        assert!(inside.swap(false, Ordering::SeqCst));
        Ok(())
    }
    each_backend(async |fixture| {
        let inside = Arc::new(AtomicBool::new(false));
        let holder = hold(fixture.another_manager()).await;
        let waiters: Vec<_> = (0..12)
            .map(|number| {
                let locks = [fixture.manager(), fixture.another_manager()][number % 2];
                spawn(alone(locks.clone(), inside.clone()))
            })
            .collect();
        holder.release().await.unwrap();
        for waiter in waiters {
            tokio::time::timeout(TIMEOUT * 2, waiter)
                .await
                .unwrap()
                .unwrap()
                .unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn cancelled_waiter_leaves_wait_queue() {
    each_backend(async |fixture| {
        let holder = hold(fixture.another_manager()).await;
        let waiter = waiting(fixture.manager()).await;
        waiter.abort();
        assert!(waiter.await.unwrap_err().is_cancelled());
        // The waiter leaves in the background. Until then, a free lock is reserved for it.
        let locks = fixture.another_manager();
        let waiters = async || locks.inspect("job").await.unwrap().unwrap().waiters();
        eventually("it has left the wait queue", BELOW_DEFAULT_WAIT, async || {
            waiters().await == 0
        })
        .await;
        holder.release().await.unwrap();
        free_soon(fixture.another_manager(), "job").await;
        let next = fixture.another_manager().lock("job").try_acquire().await.unwrap();
        assert!(next.is_some());
    })
    .await;
}

#[tokio::test]
async fn waiter_does_not_block_other_keys() {
    each_backend(async |fixture| {
        let _holder = hold(fixture.another_manager()).await;
        let waiter = waiting(fixture.manager()).await;
        let free = fixture.manager().lock("another job").acquire();
        drop(soon("the other key is acquired", free).await.unwrap());
        waiter.abort();
    })
    .await;
}

#[tokio::test]
async fn new_waiter_never_misses_release() {
    each_backend(async |fixture| {
        for round in 0..60 {
            let holder = hold(fixture.another_manager()).await;
            let waiter = spawn(woken(fixture.manager().clone()));
            // Vary the time of the release, to hit the gap between the waiter's conflict and its sleep.
            let begun = Instant::now();
            while begun.elapsed() < Duration::from_micros(round * 50) {
                tokio::task::yield_now().await;
            }
            holder.release().await.unwrap();
            soon("the waiter is woken", waiter).await.unwrap().unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn new_waiter_never_misses_expiry() {
    each_backend(async |fixture| {
        for round in 0..10 {
            let before = Instant::now();
            let lock = fixture.another_manager().lock("job").ttl(ms(100)).never_renew();
            let holder = lock.acquire().await.unwrap();
            while before.elapsed() < ms(94 + round) {
                tokio::task::yield_now().await;
            }
            soon("the lock is free", woken(fixture.manager().clone()))
                .await
                .unwrap();
            drop(holder);
        }
    })
    .await;
}

#[tokio::test]
async fn release_wakes_waiter_for_key_with_special_characters() {
    each_backend(async |fixture| {
        for key in ["a*b?[c]", "new\nline", "Größe {1} 100%", "\\"] {
            let holder = fixture.another_manager().lock(key).acquire().await.unwrap();
            let lock = fixture.manager().lock(key).wait(Duration::from_secs(60));
            let lock = lock.backoff(Duration::from_secs(50), Duration::from_secs(55));
            let mut waiter = Box::pin(lock.acquire());
            poll_until(&mut waiter, until_waited_for(fixture.manager(), key)).await;
            holder.release().await.unwrap();
            drop(soon("the waiter is woken", waiter).await.unwrap());
        }
    })
    .await;
}

#[tokio::test]
async fn release_drop_and_force_release_wake_waiter() {
    each_backend(async |fixture| {
        for holding in [fixture.another_manager(), fixture.manager()] {
            for ending in ["release", "drop", "force_release"] {
                let holder = hold(holding).await;
                let waiter = waiting(fixture.manager()).await;
                let freed = Instant::now();
                match ending {
                    "release" => holder.release().await.unwrap(),
                    "drop" => drop(holder),
                    _ => assert!(fixture.another_manager().force_release("job").await.unwrap()),
                }
                let began = soon(ending, waiter).await.unwrap().unwrap();
                assert!(began >= freed, "{ending}: the waiter ran while the lock was held");
            }
        }
    })
    .await;
}
