//! `lock_runtime::current()`, which returns the lease of the enclosing call.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, current, distributed_lock};
use lock_tests::common::{drift, free_soon, ms};
use lock_tests::{Fixture, each_backend, spawn};

use crate::support::current_key;

const TTL: Duration = Duration::from_secs(20);

#[tokio::test]
async fn current_is_none_before_and_after_body() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn short(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    assert!(current().is_none());
    short(&locks).await.unwrap();
    assert!(current().is_none());
    locks.lock("job").run(async {}).await.unwrap();
    assert!(current().is_none());
}

#[test]
fn current_is_none_outside_runtime() {
    assert!(current().is_none());
}

#[tokio::test]
async fn guard_does_not_set_current() {
    let locks = LockManager::in_memory();
    let _guard = locks.lock("job").acquire().await.unwrap();
    assert!(current().is_none());
}

#[tokio::test]
async fn current_returns_lease_of_enclosing_body() {
    #[distributed_lock(key = "order:<id>", ttl = "20s", manager = locks)]
    async fn body(locks: &LockManager, id: &str) -> Result<(), LockError> {
        let lease = current().unwrap();
        assert_eq!(lease.key().as_str(), "order:a%20b");
        assert!(lease.is_held());
        lease.ensure_held()?;
        let remaining = lease.remaining();
        assert!(remaining <= TTL - drift(TTL) && remaining > ms(1000), "{remaining:?}");
        assert!(lease.fence().get() > 0);
        Ok(())
    }
    each_backend(async |fixture: Fixture| body(fixture.manager(), "a b").await.unwrap()).await;
}

#[tokio::test]
async fn current_is_visible_in_callees_across_awaits() {
    async fn deep(levels: u32) {
        assert_eq!(current_key(), "job");
        tokio::task::yield_now().await;
        assert_eq!(current_key(), "job");
        if levels > 0 {
            Box::pin(deep(levels - 1)).await;
        }
        tokio::time::sleep(ms(1)).await;
        assert_eq!(current_key(), "job");
    }
    #[distributed_lock(key = "job", manager = locks)]
    async fn body(locks: &LockManager) -> Result<(), LockError> {
        deep(3).await;
        let joined = tokio::join!(deep(1), deep(1));
        assert_eq!(joined, ((), ()));
        Ok(())
    }
    let locks = LockManager::in_memory();
    body(&locks).await.unwrap();
}

#[tokio::test]
async fn current_returns_innermost_lease() {
    #[distributed_lock(key = "inner", manager = locks)]
    async fn inner(locks: &LockManager) -> Result<String, LockError> {
        tokio::task::yield_now().await;
        Ok(current_key())
    }
    #[distributed_lock(key = "outer", manager = locks)]
    async fn outer(locks: &LockManager) -> Result<(), LockError> {
        assert_eq!(inner(locks).await?, "inner");
        assert_eq!(current_key(), "outer");
        let (a, b) = tokio::join!(inner(locks), async {
            tokio::task::yield_now().await;
            current_key()
        });
        assert_eq!((a?.as_str(), b.as_str()), ("inner", "outer"));
        Ok(())
    }
    let locks = LockManager::in_memory();
    outer(&locks).await.unwrap();
}

#[tokio::test]
async fn current_is_visible_in_destructors_of_body() {
    struct ReadsCurrent<'a>(&'a mut bool);
    impl Drop for ReadsCurrent<'_> {
        fn drop(&mut self) {
            *self.0 = current().is_some_and(|lease| lease.is_held());
        }
    }
    #[distributed_lock(key = "job", manager = locks)]
    async fn body(locks: &LockManager, saw: &mut bool) -> Result<(), LockError> {
        let _probe = ReadsCurrent(saw);
        tokio::task::yield_now().await;
        Ok(())
    }
    let locks = LockManager::in_memory();
    let mut saw = false;
    body(&locks, &mut saw).await.unwrap();
    assert!(saw);
}

#[tokio::test]
async fn lease_is_not_held_after_its_body_ends() {
    let locks = LockManager::in_memory();
    let body = async { current().unwrap() };
    let lease = locks.lock("job").run(body).await.unwrap();
    assert!(!lease.is_held());
    assert_eq!(lease.remaining(), Duration::ZERO);
    assert!(lease.ensure_held().is_err());
    assert_eq!(lease.key().as_str(), "job");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn current_stays_correct_when_body_changes_threads() {
    #[distributed_lock(key = "job:<id>", manager = locks)]
    async fn body(locks: LockManager, id: usize) -> Result<(), LockError> {
        let own = format!("job:{id}");
        for _ in 0..200 {
            assert_eq!(current_key(), own);
            tokio::task::yield_now().await;
        }
        Ok(())
    }
    let locks = LockManager::in_memory();
    let bodies: Vec<_> = (0..32).map(|id| spawn(body(locks.clone(), id))).collect();
    for body in bodies {
        body.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn current_is_restored_after_panic() {
    use futures_util::FutureExt as _;
    use std::panic::AssertUnwindSafe;

    #[distributed_lock(key = "inner", manager = locks)]
    async fn panics(locks: &LockManager) -> Result<(), LockError> {
        tokio::task::yield_now().await;
        panic!("this body panics on purpose")
    }
    #[distributed_lock(key = "outer", manager = locks)]
    async fn outer(locks: &LockManager) -> Result<String, LockError> {
        AssertUnwindSafe(panics(locks)).catch_unwind().await.unwrap_err();
        Ok(current_key())
    }
    let locks = LockManager::in_memory();
    AssertUnwindSafe(panics(&locks)).catch_unwind().await.unwrap_err();
    assert!(current().is_none());
    // The release after the panic runs in the background.
    free_soon(&locks, "inner").await;
    assert_eq!(outer(&locks).await.unwrap(), "outer");
    assert!(current().is_none());
}
