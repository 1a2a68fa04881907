//! During the grace period of a `shutdown`, a running body can still acquire more locks.

use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::{Fixture, each_backend, spawn};

use crate::support::{Gate, held, ms, soon};

const LONG: Duration = Duration::from_secs(60);

/// Runs `body` under the lock `first`, and in the middle of it a shutdown with this grace. Gives
/// its output when both have ended.
async fn in_a_shutdown<F>(locks: &LockManager, grace: Duration, body: impl FnOnce(LockManager) -> F) -> F::Output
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
async fn a_running_body_gets_every_kind_of_second_lock() {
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
    each_backend(async |fixture: Fixture| {
        let outcome = in_a_shutdown(fixture.manager(), LONG, |locks: LockManager| async move {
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
async fn a_task_spawned_by_a_running_body_gets_no_lock() {
    each_backend(async |fixture: Fixture| {
        let refused = in_a_shutdown(fixture.manager(), LONG, |locks: LockManager| async move {
            let spawned = spawn(locks.lock("second").acquire());
            is_shut_down(spawned.await.unwrap())
        });
        assert!(refused.await);
    })
    .await;
}

#[tokio::test]
async fn a_running_body_waits_for_a_second_lock_that_is_taken() {
    each_backend(async |fixture: Fixture| {
        let locks = fixture.manager();
        let guard = fixture.another_manager().lock("second").acquire().await.unwrap();
        // So rare re-checks that only the release can be what ends the wait.
        let second = locks.lock("second").wait(LONG).backoff(LONG, LONG);
        // One waits already when the shutdown begins, behind a stranger; one begins to wait in it.
        let stranger = spawn(second.clone().acquire());
        tokio::time::sleep(ms(50)).await;
        let early = spawn(locks.lock("early").run(second.clone().run(async {})));
        tokio::time::sleep(ms(50)).await;
        let late = in_a_shutdown(locks, LONG, |_| async move {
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
        assert!(is_shut_down(soon("the stranger is told", stranger).await.unwrap()));
        assert!(!held(fixture.another_manager(), "second").await);
    })
    .await;
}

#[tokio::test]
async fn a_body_that_takes_lock_after_lock_ends_with_the_grace() {
    each_backend(async |fixture: Fixture| {
        let outcome = in_a_shutdown(fixture.manager(), ms(1_500), |locks: LockManager| async move {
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
            assert!(!held(fixture.another_manager(), &format!("many:{number}")).await);
        }
    })
    .await;
}

#[tokio::test]
async fn a_nested_call_that_waits_is_refused_when_the_grace_is_over() {
    each_backend(async |fixture: Fixture| {
        let _taken = fixture
            .another_manager()
            .lock("taken")
            .ttl(LONG)
            .acquire()
            .await
            .unwrap();
        let refused = in_a_shutdown(fixture.manager(), ms(1_500), |locks: LockManager| async move {
            let began = Instant::now();
            let refused = is_shut_down(locks.lock("taken").wait(LONG).backoff(LONG, LONG).acquire().await);
            (refused, began.elapsed())
        });
        let (refused, waited) = refused.await;
        // 50 ms of the grace were over when it began.
        assert!(refused && waited >= ms(200), "{refused} after {waited:?}");
    })
    .await;
}
