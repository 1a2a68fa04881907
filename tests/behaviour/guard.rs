//! The guard, and the options of a request.

use std::time::Duration;

use lock_runtime::{LockError, LockGuard, LockManager, LockRequest, LostReason, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, can_acquire, current_lease, drift, free_soon, held, ms, soon};
use lock_tests::{Fixture, SOON, each_backend};
use tokio::time::Instant;

#[tokio::test]
async fn guard_holds_lock_until_released() {
    each_backend(async |fixture| {
        let guard = fixture.manager().lock("job").acquire().await.unwrap();
        let lease = guard.lease().clone();
        assert!(lease.is_held() && lease.key().as_str() == "job");
        assert!(!can_acquire(fixture.another_manager(), "job").await);
        guard.release().await.unwrap();
        assert!(!lease.is_held() && lease.ensure_held().is_err());
        assert_eq!(lease.remaining(), Duration::ZERO);
        assert!(can_acquire(fixture.another_manager(), "job").await);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn release_after_expiry_returns_lost() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("job").ttl(ms(1000)).never_renew().acquire().await.unwrap();
    assert_eq!(soon("it expires", guard.lease().lost()).await, LostReason::Expired);
    let error = guard.release().await.unwrap_err();
    assert!(error.is_lost(), "{error:?}");
    assert_eq!(error.lost_reason(), Some(LostReason::Expired));
    assert_eq!(error.key().unwrap().as_str(), "job");
}

#[tokio::test]
async fn release_of_missing_lock_returns_lost() {
    each_backend(async |fixture| {
        // The first renewal is due after 20 s, so only the release can notice the loss.
        let lock = fixture.manager().lock("job").ttl(Duration::from_secs(60));
        let guard = lock.acquire().await.unwrap();
        assert!(fixture.another_manager().force_release("job").await.unwrap());
        let error = guard.release().await.unwrap_err();
        assert!(error.is_lost(), "{error:?}");
        assert_eq!(error.lost_reason(), Some(LostReason::Missing));
    })
    .await;
}

#[tokio::test]
async fn release_of_taken_lock_returns_lost_and_keeps_new_holder() {
    each_backend(async |fixture| {
        let lock = fixture.manager().lock("job").ttl(Duration::from_secs(60));
        let guard = lock.acquire().await.unwrap();
        assert!(fixture.another_manager().force_release("job").await.unwrap());
        let next = fixture.another_manager().lock("job").acquire().await.unwrap();
        let error = guard.release().await.unwrap_err();
        assert!(error.is_lost(), "{error:?}");
        assert_eq!(error.lost_reason(), Some(LostReason::Taken));
        assert!(held(fixture.another_manager(), "job").await);
        next.release().await.unwrap();
    })
    .await;
}

/// `Probe::<T>::CLONE` is true only if `T` is `Clone`, because the inherent constant then shadows the
/// trait's.
struct Probe<T>(std::marker::PhantomData<T>);

trait NotClone {
    const CLONE: bool = false;
}

impl<T> NotClone for Probe<T> {}

impl<T: Clone> Probe<T> {
    const CLONE: bool = true;
}

#[test]
fn guard_cannot_be_released_twice() {
    // `release` consumes the guard, and the guard cannot be cloned.
    async fn release(guard: LockGuard) -> Result<(), LockError> {
        LockGuard::release(guard).await
    }
    let _ = release;
    const { assert!(!Probe::<LockGuard>::CLONE) };
    const { assert!(Probe::<lock_runtime::Lease>::CLONE) };
}

#[tokio::test(start_paused = true)]
async fn acquire_conflicts_when_wait_ends() {
    let fixture = Fixture::memory().await;
    let _held = fixture.another_manager().lock("job").acquire().await.unwrap();
    let begun = Instant::now();
    let error = fixture.manager().lock("job").wait(ms(400)).acquire().await.unwrap_err();
    assert!(error.is_conflict(), "{error:?}");
    assert!((ms(400)..SOON).contains(&begun.elapsed()), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn acquire_uses_default_wait_of_manager() {
    let fixture = Fixture::memory().await;
    let _held = fixture.another_manager().lock("job").acquire().await.unwrap();
    let locks = fixture.builder().default_wait(ms(500)).connect().await.unwrap();
    let begun = Instant::now();
    let error = soon("the wait ends", locks.lock("job").acquire()).await.unwrap_err();
    assert!(error.is_conflict(), "{error:?}");
    assert!(begun.elapsed() >= ms(500));
}

#[tokio::test]
async fn zero_wait_acquire_conflicts_at_once() {
    each_backend(async |fixture| {
        let _held = fixture.another_manager().lock("job").acquire().await.unwrap();
        let lock = fixture.manager().lock("job").wait(Duration::ZERO);
        assert!(soon("an error", lock.acquire()).await.unwrap_err().is_conflict());
    })
    .await;
}

#[tokio::test]
async fn try_acquire_ignores_wait() {
    each_backend(async |fixture| {
        let _held = fixture.another_manager().lock("job").acquire().await.unwrap();
        let lock = fixture.manager().lock("job").wait(Duration::from_secs(60));
        assert!(soon("an error", lock.try_acquire()).await.unwrap().is_none());
    })
    .await;
}

#[tokio::test]
async fn run_returns_body_output_unchanged() {
    let locks = LockManager::in_memory();
    let lock = || locks.lock("job");
    assert_eq!(lock().run(async { 5 }).await.unwrap(), 5);
    assert_eq!(lock().run(async { Err::<(), _>("own") }).await.unwrap(), Err("own"));
    assert_eq!(lock().run(std::future::ready("text")).await.unwrap(), "text");
}

#[tokio::test(start_paused = true)]
async fn run_holds_lock_and_reports_loss_and_conflict() {
    let fixture = Fixture::memory().await;
    let (locks, others) = (fixture.manager(), fixture.another_manager());
    let body = async {
        assert_eq!(current_lease().key().as_str(), "job");
        assert!(held(others, "job").await);
    };
    locks.lock("job").run(body).await.unwrap();
    free_soon(others, "job").await;

    let lost = locks
        .lock("job")
        .ttl(ms(1000))
        .never_renew()
        .run(std::future::pending::<()>());
    let error = soon("the lease ends", lost).await.unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::Expired));

    let lost = locks.lock("job").ttl(ms(1000)).never_renew().continue_when_lost();
    let body = async { current_lease().lost().await };
    assert_eq!(
        soon("the lease ends", lost.run(body)).await.unwrap(),
        LostReason::Expired
    );

    let _held = others.lock("job").acquire().await.unwrap();
    let refused = locks
        .lock("job")
        .wait(ms(100))
        .run(async { panic!("the lock is held") });
    assert!(refused.await.unwrap_err().is_conflict());
}

#[tokio::test]
async fn ttl_defaults_to_manager_setting() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn by_default(locks: &LockManager) -> Result<Duration, LockError> {
        Ok(current_lease().remaining())
    }
    let fixture = Fixture::memory().await;
    let thirty = Duration::from_secs(30);
    let guard = fixture.manager().lock("job").acquire().await.unwrap();
    let remaining = guard.lease().remaining();
    assert!(
        remaining <= thirty - drift(thirty) && remaining + BELOW_DEFAULT_WAIT > thirty,
        "{remaining:?}"
    );
    guard.release().await.unwrap();

    let four = Duration::from_secs(4);
    let locks = fixture.builder().default_ttl(four).connect().await.unwrap();
    let guard = locks.lock("job").acquire().await.unwrap();
    assert!(guard.lease().remaining() <= four - drift(four));
    guard.release().await.unwrap();
    let remaining = by_default(&locks).await.unwrap();
    assert!(remaining <= four - drift(four), "{remaining:?}");
}

#[tokio::test]
async fn out_of_range_options_return_invalid_option() {
    let locks = LockManager::in_memory();
    let lock = || locks.lock("job");
    let requests: [(&str, LockRequest); 6] = [
        ("a ttl under 100 ms", lock().ttl(ms(99))),
        ("no ttl", lock().ttl(Duration::ZERO)),
        ("a ttl that overflows", lock().ttl(Duration::MAX)),
        (
            "renewals after half of the ttl",
            lock().ttl(ms(1000)).renew_every(ms(501)),
        ),
        ("renewals without pause", lock().renew_every(Duration::ZERO)),
        ("a max_hold under the ttl", lock().ttl(ms(1000)).max_hold(ms(999))),
    ];
    for (what, request) in requests {
        let error = request.acquire().await.map(|_| ()).expect_err(what);
        assert!(matches!(error, LockError::InvalidOption { .. }), "{what}: {error:?}");
        assert!(!error.is_conflict() && !error.is_unavailable(), "{what}: {error:?}");
    }
    assert!(!held(&locks, "job").await);
}

#[tokio::test]
async fn minimum_and_maximum_option_values_are_accepted() {
    each_backend(async |fixture| {
        let lock = || fixture.manager().lock("job");
        let century = Duration::from_secs(100 * 365 * 86_400);
        let requests = [
            lock().ttl(ms(100)),
            lock().ttl(century),
            lock().ttl(ms(1000)).renew_every(ms(500)),
            lock().ttl(ms(1000)).max_hold(ms(1000)),
            lock().max_hold(century),
            lock().wait(century),
        ];
        for request in requests {
            // A lease of 100 ms may expire before the release.
            let _ = request.acquire().await.unwrap().release().await;
            free_soon(fixture.manager(), "job").await;
        }
    })
    .await;
}

#[tokio::test]
async fn options_are_validated_against_default_ttl() {
    #[distributed_lock(key = "job", renew = "20s", manager = locks)]
    async fn renews(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let fixture = Fixture::memory().await;
    let error = renews(fixture.manager()).await.unwrap_err();
    assert!(matches!(error, LockError::InvalidOption { .. }), "{error:?}");
    let with_ttl = async |ttl| fixture.builder().default_ttl(ttl).connect().await.unwrap();
    renews(&with_ttl(ms(40_000)).await).await.unwrap();
}
