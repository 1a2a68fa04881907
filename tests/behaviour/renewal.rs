//! The deadline of a lease, its renewal, and `max_hold`.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, LostReason, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, current_lease, drift, free_soon, ms, soon};
use lock_tests::{Fixture, each_backend, until_renewed};
use tokio::time::Instant;

#[tokio::test]
async fn renew_option_sets_renewal_interval() {
    #[distributed_lock(key = "job", ttl = "60s", renew = "100ms", manager = locks)]
    async fn often(locks: &LockManager) -> Result<(), LockError> {
        // By default the first renewal would be after 20 s.
        soon("two renewals", until_renewed(&current_lease())).await;
        Ok(())
    }
    each_backend(async |fixture: Fixture| often(fixture.manager()).await.unwrap()).await;
}

#[tokio::test]
async fn unrenewed_lease_expires_after_one_ttl() {
    const TTL: Duration = ms(500);
    #[distributed_lock(key = "job", ttl = "500ms", renew = false, manager = locks)]
    async fn long(locks: &LockManager) -> Result<(), LockError> {
        std::future::pending().await
    }
    each_backend(async |fixture| {
        let before = Instant::now();
        let error = soon("the lease ends", long(fixture.manager())).await.unwrap_err();
        assert!(before.elapsed() >= TTL - drift(TTL), "after {:?}", before.elapsed());
        assert_eq!(error.lost_reason(), Some(LostReason::Expired));
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn max_hold_frees_lock_even_if_body_continues() {
    #[distributed_lock(key = "job", ttl = "500ms", max_hold = "800ms", on_lost = "continue", manager = locks)]
    async fn continues(locks: &LockManager, others: &LockManager) -> Result<(), LockError> {
        others
            .lock("job")
            .wait(BELOW_DEFAULT_WAIT)
            .acquire()
            .await?
            .release()
            .await
    }
    each_backend(async |fixture| {
        continues(fixture.manager(), fixture.another_manager()).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn lease_deadline_is_request_time_plus_ttl_minus_drift() {
    each_backend(async |fixture| {
        let ttl = Duration::from_secs(10);
        let before = Instant::now();
        let request = fixture.manager().lock("job").ttl(ttl).never_renew();
        let guard = request.acquire().await.unwrap();
        let remaining = guard.lease().remaining();
        let read = Instant::now();
        let whole = ttl - drift(ttl);
        // The lease starts after `before`, and `remaining` was measured before `read`.
        assert!(remaining <= whole, "{remaining:?} remain");
        assert!(remaining + read.duration_since(before) >= whole, "{remaining:?} remain");
    })
    .await;
}

#[tokio::test]
async fn server_ttl_outlasts_local_deadline() {
    each_backend(async |fixture| {
        for _ in 0..5 {
            let request = fixture.manager().lock("job").ttl(ms(1000)).never_renew();
            let guard = request.acquire().await.unwrap();
            let holder = fixture.manager().inspect("job").await.unwrap();
            let remaining = guard.lease().remaining();
            if let Some(holder) = holder {
                // The server's ttl was read first, so the time between the reads cannot fail this check.
                assert!(
                    holder.remaining() + ms(1) >= remaining,
                    "{holder:?} against {remaining:?}"
                );
            } else {
                assert_eq!(remaining, Duration::ZERO);
            }
            drop(guard);
            free_soon(fixture.manager(), "job").await;
        }
    })
    .await;
}
