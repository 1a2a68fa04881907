//! `spawn_blocking`.

use std::sync::mpsc::channel;

use lock_runtime::{LockError, LockManager, current, distributed_lock, spawn_blocking};
use lock_tests::common::{Gate, free_soon, held, ms, soon};
use lock_tests::{TIMEOUT, each_backend, eventually};
use tokio::runtime::Handle;

#[tokio::test]
async fn closure_keeps_and_renews_all_enclosing_locks_after_call_is_dropped() {
    each_backend(async |fixture| {
        let (locks, other, gate) = (fixture.manager(), fixture.another_manager(), Gate::default());
        let ((finish, finished), (report, reported), started) = (channel::<()>(), channel(), gate.clone());
        let work = move || {
            started.signal();
            finished.recv().unwrap();
            report.send(current().map(|lease| (lease.key().to_string(), lease.is_held())))
        };
        let inner = locks.lock("inner").run(async { spawn_blocking(work).await });
        tokio::select! {
            ended = locks.lock("outer").renew_every(ms(50)).run(inner) => panic!("{ended:?}"),
            () = gate.entered() => {}
        }
        let remaining = async || other.inspect("outer").await.unwrap().unwrap().remaining();
        let mut last = remaining().await;
        eventually("a renewal", TIMEOUT, async || {
            std::mem::replace(&mut last, remaining().await) < last
        })
        .await;
        assert!(held(other, "inner").await);
        finish.send(()).unwrap();
        free_soon(other, "inner").await;
        free_soon(other, "outer").await;
        assert_eq!(reported.recv().unwrap(), Some(("inner".to_owned(), true)));
    })
    .await;
}

#[tokio::test]
async fn lock_is_free_when_call_returns_even_after_panic() {
    let locks = LockManager::in_memory();
    for panics in [false, true] {
        let body = async { spawn_blocking(move || assert!(!panics, "on purpose")).await };
        assert_eq!(locks.lock("a").run(body).await.unwrap().is_err(), panics);
        assert!(!held(&locks, "a").await);
    }
}

#[tokio::test]
async fn closure_outside_body_has_no_lease() {
    assert!(spawn_blocking(current).await.unwrap().is_none());
}

#[tokio::test]
async fn call_in_closure_is_nested() {
    #[distributed_lock(key = "a", reentrant, manager = locks)]
    async fn helper(locks: LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    let call = helper(locks.clone());
    let body = async { spawn_blocking(|| Handle::current().block_on(call)).await };
    locks.lock("a").run(body).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn closure_sees_loss_of_outer_lock() {
    let (locks, gate) = (LockManager::in_memory(), Gate::default());
    let ((finish, finished), started) = (channel::<()>(), gate.clone());
    let (report, reported) = tokio::sync::oneshot::channel();
    let work = move || {
        started.signal();
        finished.recv().unwrap();
        report.send(current().unwrap().ensure_held())
    };
    let inner = locks.lock("inner").run(async { spawn_blocking(work).await });
    let (ended, _) = tokio::join!(locks.lock("outer").run(inner), async {
        gate.entered().await;
        locks.force_release("outer").await.unwrap()
    });
    assert!(ended.unwrap_err().is_lost());
    finish.send(()).unwrap();
    let error = soon("the closure's end", reported).await.unwrap().unwrap_err();
    assert!(error.is_lost() && error.key().unwrap().as_str() == "outer", "{error}");
}

#[tokio::test]
async fn loss_of_inner_lock_does_not_fail_outer_lease_or_guard() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("guard").acquire().await.unwrap();
    let body = async {
        let others = [current().unwrap(), guard.lease().clone()];
        let (report, reported) = tokio::sync::oneshot::channel();
        let work = move || {
            Handle::current().block_on(current().unwrap().lost());
            report.send(others.map(|lease| lease.ensure_held().is_ok()))
        };
        let inner = async {
            let closure = spawn_blocking(work);
            locks.force_release("inner").await.unwrap();
            closure.await
        };
        assert!(locks.lock("inner").run(inner).await.unwrap_err().is_lost());
        soon("the closure's end", reported).await.unwrap()
    };
    assert_eq!(locks.lock("outer").run(body).await.unwrap(), [true; 2]);
}

#[tokio::test]
async fn inner_lease_is_held_while_outer_body_continues_after_loss() {
    let locks = LockManager::in_memory();
    let check = || current().unwrap().ensure_held();
    let body = async {
        locks.force_release("outer").await.unwrap();
        current().unwrap().lost().await;
        assert!(check().is_err());
        let inner = async { check().and(spawn_blocking(check).await.unwrap()) };
        locks.lock("inner").run(inner).await.unwrap().unwrap();
    };
    locks.lock("outer").continue_when_lost().run(body).await.unwrap();
}

#[tokio::test]
async fn end_of_closure_does_not_restore_forgotten_result() {
    each_backend(async |fixture| {
        let (locks, day) = (fixture.manager(), ms(86_400_000));
        let (finish, finished) = channel::<()>();
        let first = locks.lock("a").fingerprint(()).run_once(day, async {
            drop(spawn_blocking(move || finished.recv()));
            Ok::<_, LockError>(1)
        });
        assert_eq!(first.await.unwrap().unwrap(), 1);
        assert!(locks.forget("a").await.unwrap());
        drop(finish);
        free_soon(locks, "a").await;
        let second = locks
            .lock("a")
            .fingerprint(())
            .run_once(day, async { Ok::<_, LockError>(2) });
        assert_eq!(second.await.unwrap().unwrap(), 2);
    })
    .await;
}
