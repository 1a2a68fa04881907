//! Which calls count as nested in a body. Sibling `join!` branches, spawned tasks and `LocalSet`
//! tasks do not, even on the same thread.

use std::sync::atomic::{AtomicU32, Ordering};

use lock_runtime::{Fence, LockError, LockManager, current, distributed_lock};
use lock_tests::common::{current_lease, ms, soon};
use lock_tests::{Fixture, each_backend, spawn};

use crate::support::current_key;

/// Yields often enough for every other branch to be polled in between.
async fn yield_often() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
    tokio::time::sleep(ms(20)).await;
}

#[distributed_lock(key = "job", reentrant, manager = locks)]
async fn joins(locks: &LockManager) -> Result<Fence, LockError> {
    yield_often().await;
    Ok(current_lease().fence())
}

/// Reenters an enclosing lock if there is one; otherwise it waits for the lock.
#[distributed_lock(key = "job", reentrant, on_conflict = "retry", wait = "60s", manager = locks)]
async fn alone(locks: &LockManager, inside: &AtomicU32) -> Result<Fence, LockError> {
    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two bodies at once");
    yield_often().await;
    inside.fetch_sub(1, Ordering::SeqCst);
    Ok(current_lease().fence())
}

#[distributed_lock(key = "job", manager = locks)]
async fn fails(locks: &LockManager) -> Result<(), LockError> {
    yield_often().await;
    Ok(())
}

#[tokio::test]
async fn joined_branches_do_not_reenter_each_other() {
    each_backend(async |fixture| {
        let (inside, locks) = (AtomicU32::new(0), fixture.manager());
        let call = || alone(locks, &inside);
        let (a, b, c) = soon("all end", async { tokio::join!(call(), call(), call()) }).await;
        let mut fences = [a.unwrap(), b.unwrap(), c.unwrap()];
        fences.sort();
        assert!(fences[0] < fences[1] && fences[1] < fences[2], "{fences:?}");
    })
    .await;
}

#[tokio::test]
async fn sibling_branch_gets_conflict_instead_of_reentered() {
    each_backend(async |fixture| {
        let (a, b) = tokio::join!(fails(fixture.manager()), fails(fixture.manager()));
        let errors: Vec<_> = [a, b].into_iter().filter_map(Result::err).collect();
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert!(errors[0].is_conflict(), "{:?}", errors[0]);
    })
    .await;
}

#[tokio::test]
async fn branches_inside_body_reenter_its_lock() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: &LockManager) -> Result<(), LockError> {
        let (a, b) = tokio::join!(joins(locks), joins(locks));
        assert_eq!(a?, current_lease().fence());
        assert_eq!(b?, current_lease().fence());
        assert!(current_lease().is_held());
        Ok(())
    }
    let locks = LockManager::in_memory();
    outer(&locks).await.unwrap();
}

#[tokio::test]
async fn branches_inside_body_exclude_each_other_on_another_key() {
    #[distributed_lock(key = "outer job", manager = locks)]
    async fn outer(locks: &LockManager, inside: &AtomicU32) -> Result<(), LockError> {
        let (a, b) = tokio::join!(alone(locks, inside), alone(locks, inside));
        assert_ne!(a?, b?);
        Ok(())
    }
    let locks = LockManager::in_memory();
    let inside = AtomicU32::new(0);
    soon("all end", outer(&locks, &inside)).await.unwrap();
}

#[tokio::test]
async fn sibling_join_branch_has_no_current_lease() {
    let fixture = Fixture::memory().await;
    let locks = fixture.manager();
    let beside = async {
        let mut seen = 0;
        for _ in 0..50 {
            seen += u32::from(current().is_some());
            tokio::time::sleep(ms(1)).await;
        }
        seen
    };
    let (held, seen) = tokio::join!(joins(locks), beside);
    held.unwrap();
    assert_eq!(seen, 0, "current() was Some beside the body");
}

#[tokio::test]
async fn spawned_task_is_not_nested() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: LockManager) -> Result<(), LockError> {
        let other = spawn(async move { (current().is_some(), joins(&locks).await) });
        let (surrounded, refused) = other.await.unwrap();
        assert!(!surrounded, "current() is Some in a spawned task");
        assert!(refused.unwrap_err().is_conflict());
        Ok(())
    }
    each_backend(async |fixture: Fixture| outer(fixture.manager().clone()).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spawned_task_is_not_nested_on_multi_thread_runtime() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: LockManager) -> Result<(), LockError> {
        for _ in 0..20 {
            let locks = locks.clone();
            let other = spawn(async move { (current().is_some(), joins(&locks).await) });
            let (surrounded, refused) = other.await.unwrap();
            assert!(!surrounded, "current() is Some in a spawned task");
            assert!(refused.unwrap_err().is_conflict());
        }
        Ok(())
    }
    let fixture = Fixture::memory().await;
    outer(fixture.manager().clone()).await.unwrap();
}

#[tokio::test]
async fn local_set_task_polled_by_body_is_not_nested() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: LockManager) -> Result<(), LockError> {
        let set = tokio::task::LocalSet::new();
        let other = set.spawn_local(async move { (current().is_some(), joins(&locks).await) });
        // The set's tasks are polled inside the poll of this body, on the same thread.
        let (surrounded, refused) = set.run_until(other).await.unwrap();
        assert!(!surrounded, "current() is Some in a task of a LocalSet");
        assert!(refused.unwrap_err().is_conflict());
        Ok(())
    }
    let locks = LockManager::in_memory();
    outer(locks.clone()).await.unwrap();
}

#[tokio::test]
async fn local_set_task_tracks_its_own_nesting() {
    #[distributed_lock(key = "outer job", manager = locks)]
    async fn outer(locks: LockManager) -> Result<(), LockError> {
        let set = tokio::task::LocalSet::new();
        let task = set.spawn_local(async move {
            let body = async { (current_lease().key().to_string(), joins(&locks).await) };
            locks.lock("job").run(body).await
        });
        let (key, fence) = set.run_until(task).await.unwrap()?;
        assert_eq!(key, "job");
        fence.unwrap();
        assert_eq!(current_key(), "outer job");
        Ok(())
    }
    let locks = LockManager::in_memory();
    outer(locks.clone()).await.unwrap();
}

#[tokio::test]
async fn blocking_task_and_thread_have_no_current_lease() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: &LockManager) -> Result<(), LockError> {
        let blocking = tokio::task::spawn_blocking(|| current().is_some());
        assert!(!blocking.await.unwrap(), "current() is Some in a blocking task");
        let thread = std::thread::spawn(|| current().is_some());
        assert!(!thread.join().unwrap(), "current() is Some in another thread");
        Ok(())
    }
    let locks = LockManager::in_memory();
    outer(&locks).await.unwrap();
}

#[tokio::test]
async fn reentrant_call_conflicts_with_guard_of_same_task() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("job").acquire().await.unwrap();
    // A guard has no body, so later calls of the same task are not nested in it.
    assert!(joins(&locks).await.unwrap_err().is_conflict());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn reentrant_call_through_another_manager_conflicts() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn outer(locks: &LockManager, others: &LockManager) -> Result<(), LockError> {
        assert!(joins(others).await.unwrap_err().is_conflict());
        Ok(())
    }
    each_backend(async |fixture| {
        outer(fixture.manager(), fixture.another_manager()).await.unwrap();
    })
    .await;
}
