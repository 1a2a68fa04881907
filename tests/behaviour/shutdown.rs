//! `shutdown` rejects new calls, gives running bodies a grace period, and then releases every lock.

use std::pin::pin;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, LostReason, distributed_lock};
use lock_tests::common::{
    BELOW_DEFAULT_WAIT, Count, Gate, LONG, can_acquire, current_lease, free_soon, held, ms, runtime, soon,
};
use lock_tests::{Fixture, each_backend, eventually, poll_until, spawn, until_waited_for};
use tokio::time::Instant;

use crate::support::errors_under_every_policy;

#[distributed_lock(key = "job", ttl = "60s", manager = locks)]
async fn job(locks: LockManager, gate: Gate) -> Result<u8, LockError> {
    gate.pass().await;
    Ok(5)
}

fn assert_shut_down(error: &LockError) {
    assert!(matches!(error, LockError::ShutDown { .. }), "{error:?}");
    assert!(
        !error.is_conflict() && !error.is_lost() && !error.is_reentered(),
        "{error:?}"
    );
}

#[tokio::test]
async fn shutdown_rejects_new_calls_and_waits_for_running_body() {
    each_backend(async |fixture| {
        let (locks, gate) = (fixture.manager().clone(), Gate::default());
        let call = spawn(job(locks.clone(), gate.clone()));
        gate.entered().await;
        let mut shutdown = Box::pin(locks.shutdown(LONG));
        assert!(
            tokio::time::timeout(ms(200), shutdown.as_mut()).await.is_err(),
            "a body still runs"
        );
        assert_shut_down(&soon("an error", locks.lock("another job").acquire()).await.unwrap_err());
        gate.open();
        soon("the shutdown", shutdown).await;
        assert!(!held(fixture.another_manager(), "job").await);
        assert_eq!(call.await.unwrap().unwrap(), 5);
    })
    .await;
}

#[tokio::test]
async fn body_running_after_grace_period_is_lost() {
    each_backend(async |fixture| {
        let (locks, gate) = (fixture.manager().clone(), Gate::default());
        let call = spawn(job(locks.clone(), gate.clone()));
        gate.entered().await;
        let begun = Instant::now();
        soon("the shutdown", locks.shutdown(ms(500))).await;
        assert!(begun.elapsed() >= ms(500), "only {:?} of grace", begun.elapsed());
        free_soon(fixture.another_manager(), "job").await;
        let error = soon("the call ends", call).await.unwrap().unwrap_err();
        assert!(error.is_lost(), "{error:?}");
        assert_eq!(error.lost_reason(), Some(LostReason::Shutdown));
        assert_eq!(error.key().unwrap().as_str(), "job");
    })
    .await;
}

#[tokio::test]
async fn shutdown_releases_every_held_lock() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let mut guards = Vec::new();
        for number in 0..10 {
            guards.push(locks.lock(format!("job:{number}")).ttl(LONG).acquire().await.unwrap());
        }
        soon("the shutdown", locks.shutdown(Duration::ZERO)).await;
        for (number, guard) in guards.into_iter().enumerate() {
            let key = format!("job:{number}");
            assert!(!held(fixture.another_manager(), &key).await, "{key}");
            assert!(!guard.lease().is_held(), "{key}");
            assert_eq!(guard.lease().lost().await, LostReason::Shutdown);
            assert!(guard.release().await.unwrap_err().is_lost(), "{key}");
        }
    })
    .await;
}

#[tokio::test]
async fn shutdown_waits_for_background_releases() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        for number in 0..10 {
            drop(locks.lock(format!("job:{number}")).ttl(LONG).acquire().await.unwrap());
        }
        soon("the shutdown", locks.shutdown(LONG)).await;
        for number in 0..10 {
            assert!(
                !held(fixture.another_manager(), &format!("job:{number}")).await,
                "job:{number}"
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leases_are_renewed_during_grace_period() {
    #[distributed_lock(key = "job", ttl = "3s", renew = "250ms", manager = locks)]
    async fn long(locks: LockManager, gate: Gate) -> Result<bool, LockError> {
        gate.signal();
        tokio::time::sleep(ms(3600)).await;
        Ok(current_lease().is_held())
    }
    let fixture = Fixture::memory().await;
    let (locks, gate) = (fixture.manager().clone(), Gate::default());
    let call = spawn(long(locks.clone(), gate.clone()));
    gate.entered().await;
    soon("the shutdown", locks.shutdown(LONG)).await;
    assert!(call.await.unwrap().unwrap());
}

#[tokio::test]
async fn shutdown_fails_waiters_with_shut_down_error() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let _held = fixture.another_manager().lock("job").ttl(LONG).acquire().await.unwrap();
        // The waiter polls so rarely that only the shutdown can end its wait.
        let lock = locks.lock("job").wait(LONG).backoff(LONG, LONG);
        let mut waiter = Box::pin(lock.acquire());
        assert!(tokio::time::timeout(ms(200), waiter.as_mut()).await.is_err());
        let waiter = spawn(waiter);
        soon("the shutdown", locks.shutdown(LONG)).await;
        let error = soon("the waiter gives up", waiter).await.unwrap().unwrap_err();
        assert_shut_down(&error);
    })
    .await;
}

#[tokio::test]
async fn shutdown_affects_clones_but_not_other_managers() {
    let fixture = Fixture::memory().await;
    let clone = fixture.manager().clone();
    soon("the shutdown", clone.shutdown(LONG)).await;
    assert_shut_down(&fixture.manager().lock("job").acquire().await.unwrap_err());
    assert!(can_acquire(fixture.another_manager(), "job").await);
}

#[tokio::test]
async fn shutdown_can_be_called_repeatedly_and_concurrently() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let guard = locks.lock("job").ttl(LONG).acquire().await.unwrap();
        let both = async { tokio::join!(locks.shutdown(ms(100)), locks.shutdown(ms(200))) };
        soon("both end", both).await;
        drop(guard);
        soon("it ends at once", locks.shutdown(LONG)).await;
        assert!(!held(fixture.another_manager(), "job").await);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_expired_guard() {
    let fixture = Fixture::memory().await;
    let locks = fixture.manager();
    let request = locks.lock("expired").ttl(ms(1000)).never_renew();
    let expired = request.acquire().await.unwrap();
    soon("it expires", expired.lease().lost()).await;
    soon("nothing is held", locks.shutdown(LONG)).await;
    drop(expired);
}

#[tokio::test]
async fn second_shutdown_does_not_wait_for_ended_lease() {
    let fixture = Fixture::memory().await;
    let locks = fixture.manager();
    let guard = locks.lock("job").ttl(LONG).acquire().await.unwrap();
    soon("the shutdown", locks.shutdown(Duration::ZERO)).await;
    soon("nothing is held", locks.shutdown(LONG)).await;
    drop(guard);
}

#[tokio::test]
async fn on_lost_continue_lets_body_observe_shutdown() {
    #[distributed_lock(key = "job", ttl = "60s", on_lost = "continue", manager = locks)]
    async fn continues(locks: LockManager, gate: Gate) -> Result<LostReason, LockError> {
        gate.signal();
        Ok(current_lease().lost().await)
    }
    let fixture = Fixture::memory().await;
    let gate = Gate::default();
    let call = spawn(continues(fixture.manager().clone(), gate.clone()));
    gate.entered().await;
    soon("the shutdown", fixture.manager().shutdown(ms(100))).await;
    assert_eq!(
        soon("the body ends", call).await.unwrap().unwrap(),
        LostReason::Shutdown
    );
    assert!(!held(fixture.another_manager(), "job").await);
}

#[tokio::test]
async fn shutdown_works_from_another_runtime() {
    each_backend(async |fixture| {
        let (locks, gate) = (fixture.manager().clone(), Gate::default());
        let call = spawn(job(locks.clone(), gate.clone()));
        gate.entered().await;
        let shut_down = std::thread::spawn(move || runtime().block_on(locks.shutdown(ms(100))));
        let error = soon("the call ends", call).await.unwrap().unwrap_err();
        assert_eq!(error.lost_reason(), Some(LostReason::Shutdown));
        eventually("the shutdown", BELOW_DEFAULT_WAIT, async || shut_down.is_finished()).await;
        shut_down.join().unwrap();
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn shutdown_waits_for_compensation_of_stopped_body() {
    #[distributed_lock(key = "job", ttl = "60s", compensate = undo(&undone), manager = locks)]
    async fn endless(locks: LockManager, gate: Gate, undone: Count) -> Result<(), LockError> {
        gate.pass().await;
        Ok(())
    }
    async fn undo(undone: &Count) -> Result<(), LockError> {
        tokio::time::sleep(ms(700)).await;
        undone.add();
        Ok(())
    }
    let locks = LockManager::in_memory();
    let (gate, undone) = (Gate::default(), Count::default());
    let call = spawn(endless(locks.clone(), gate.clone(), undone.clone()));
    gate.entered().await;
    locks.shutdown(ms(50)).await;
    assert_eq!(undone.get(), 1);
    call.await.unwrap().unwrap();
}

/// Runs `body` under the lock `first` after a shutdown has begun, and returns its output.
async fn during_shutdown<F>(locks: &LockManager, grace: Duration, body: impl FnOnce(LockManager) -> F) -> F::Output
where
    F: Future<Output: Send> + Send + 'static,
{
    let gate = Gate::default();
    let (begun, body) = (gate.clone(), body(locks.clone()));
    let call = locks.lock("first").continue_when_lost().run(async move {
        begun.pass().await;
        body.await
    });
    let call = spawn(call);
    gate.entered().await;
    let mut shutdown = Box::pin(locks.shutdown(grace));
    assert!(
        tokio::time::timeout(ms(50), shutdown.as_mut()).await.is_err(),
        "a body still runs"
    );
    gate.open();
    soon("the shutdown ends", shutdown).await;
    soon("the body ends", call).await.unwrap().unwrap()
}

fn is_shut_down<T>(outcome: Result<T, LockError>) -> bool {
    matches!(outcome, Err(LockError::ShutDown { .. }))
}

#[tokio::test]
async fn running_body_acquires_more_locks_during_grace_period() {
    #[distributed_lock(key = "annotated", manager = locks)]
    async fn annotated(locks: &LockManager) -> Result<(), LockError> {
        deeper(locks).await
    }
    #[distributed_lock(key = "deeper", on_conflict = "retry", manager = locks)]
    async fn deeper(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    #[distributed_lock(key = "annotated", on_conflict = "skip", reentrant, manager = locks)]
    async fn reentrant(locks: &LockManager) -> Result<(), LockError> {
        annotated(locks).await.unwrap_err();
        deeper(locks).await
    }
    each_backend(async |fixture| {
        let outcome = during_shutdown(fixture.manager(), LONG, |locks: LockManager| async move {
            annotated(&locks).await?;
            reentrant(&locks).await?;
            locks.lock("run").run(async {}).await?;
            let guard = locks.lock("guard").acquire().await?;
            assert!(locks.lock("guard").try_acquire().await?.is_none());
            guard.release().await
        });
        outcome.await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn task_spawned_during_grace_period_gets_no_lock() {
    let locks = LockManager::in_memory();
    let refused = during_shutdown(&locks, LONG, |locks: LockManager| async move {
        let spawned = spawn(locks.lock("second").acquire());
        is_shut_down(spawned.await.unwrap())
    });
    assert!(refused.await);
}

#[tokio::test]
async fn nested_waiters_keep_waiting_during_grace_period() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let guard = fixture.another_manager().lock("second").acquire().await.unwrap();
        // The waiters poll so rarely that only the release can end their wait.
        let second = locks.lock("second").wait(LONG).backoff(LONG, LONG);
        // `other` (top-level) and `early` (nested) wait before the shutdown begins. `late` (nested)
        // starts to wait during the shutdown.
        let other = spawn(second.clone().acquire());
        until_waited_for(fixture.another_manager(), "second").await;
        let gate = Gate::default();
        let (begun, nested) = (gate.clone(), second.clone().run(async {}));
        let early = spawn(locks.lock("early").run(async move {
            // The test shares this thread, so it continues only when the nested call waits.
            begun.signal();
            nested.await
        }));
        gate.entered().await;
        let late = during_shutdown(locks, LONG, |_| async move {
            let frees = async {
                tokio::time::sleep(ms(100)).await;
                guard.release().await
            };
            tokio::join!(second.run(async {}), frees)
        });
        let (late, freed) = late.await;
        freed.unwrap();
        late.unwrap();
        soon("the other one ends", early).await.unwrap().unwrap().unwrap();
        assert!(is_shut_down(soon("the top-level waiter fails", other).await.unwrap()));
        assert!(!held(fixture.another_manager(), "second").await);
    })
    .await;
}

#[tokio::test]
async fn body_acquiring_in_loop_stops_when_grace_period_ends() {
    each_backend(async |fixture| {
        let outcome = during_shutdown(fixture.manager(), ms(1_500), |locks: LockManager| async move {
            let mut count = 0_u32;
            let ended = loop {
                if let Err(error) = locks.lock(format!("many:{count}")).run(tokio::task::yield_now()).await {
                    break error;
                }
                count += 1;
            };
            (count, ended)
        });
        let (count, ended) = outcome.await;
        assert!(count > 0, "{ended:?}");
        let is_over = ended.lost_reason() == Some(lock_runtime::LostReason::Shutdown);
        assert!(is_over || matches!(ended, LockError::ShutDown { .. }), "{ended:?}");
        for number in [count, count.saturating_sub(1)] {
            free_soon(fixture.another_manager(), &format!("many:{number}")).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn nested_waiter_fails_when_grace_period_ends() {
    let fixture = Fixture::memory().await;
    let request = fixture.another_manager().lock("taken").ttl(LONG);
    let _taken = request.acquire().await.unwrap();
    let refused = during_shutdown(fixture.manager(), ms(1_500), |locks: LockManager| async move {
        let began = Instant::now();
        let refused = is_shut_down(locks.lock("taken").wait(LONG).backoff(LONG, LONG).acquire().await);
        (refused, began.elapsed())
    });
    let (refused, waited) = refused.await;
    // The call started late in the grace period, so it waited less than the full 1.5 s.
    assert!(refused && waited >= ms(200), "{refused} after {waited:?}");
}

#[tokio::test]
async fn calls_after_shutdown_fail_under_every_policy() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        soon("the shutdown", locks.shutdown(LONG)).await;
        let errors = errors_under_every_policy(locks, "job").await;
        errors.iter().for_each(assert_shut_down);
        assert_shut_down(&locks.lock("job").acquire().await.unwrap_err());
        assert_shut_down(&locks.lock("job").try_acquire().await.unwrap_err());
        assert_shut_down(&locks.lock("job").run(async {}).await.unwrap_err());
        assert!(!held(fixture.another_manager(), "job").await);
    })
    .await;
}

#[distributed_lock(key = "order", manager = locks)]
#[distributed_lock(key = "stock", on_conflict = "retry", manager = locks)]
async fn stacked(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

#[tokio::test]
async fn nested_calls_without_body_are_refused_when_grace_period_ends() {
    each_backend(async |fixture| {
        let (locks, other) = (fixture.manager(), fixture.another_manager());
        let _stock = other.lock("stock").acquire().await.unwrap();
        let outer = locks.lock("outer").continue_when_lost().run(async {
            let waited = stacked(locks).await;
            current_lease().lost().await;
            let reentrant = || locks.lock("outer").reentrant();
            let reentered = reentrant().run(async {}).await;
            let guard = reentrant().acquire().await;
            [waited, reentered, guard.map(drop)]
        });
        let shutdown = async {
            until_waited_for(other, "stock").await;
            locks.shutdown(ms(20)).await;
        };
        for outcome in tokio::join!(outer, shutdown).0.unwrap() {
            assert_shut_down(&outcome.unwrap_err());
        }
    })
    .await;
}

/// It has its lock, and still waits to hear whether earlier jobs come first.
#[tokio::test(start_paused = true)]
async fn call_that_loses_its_lock_to_shutdown_just_before_its_body_is_refused() {
    #[distributed_lock(key = "queued", on_conflict = "queue", manager = locks)]
    async fn queued(#[state] locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    let mut call = pin!(queued(&locks));
    poll_until(&mut call, async {}).await;
    assert!(held(&locks, "queued").await);
    locks.shutdown(Duration::ZERO).await;
    assert_shut_down(&call.await.unwrap_err());
}
