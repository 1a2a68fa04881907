//! Fencing tokens increase across the holders of a key, and stay constant during one hold.

use std::collections::HashSet;

use lock_runtime::{Fence, LockError, LockManager, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, current_lease, free_soon, ms, soon};
use lock_tests::{each_backend, spawn, until_renewed};

#[distributed_lock(key = "job", manager = locks)]
async fn fence(locks: &LockManager) -> Result<Fence, LockError> {
    Ok(current_lease().fence())
}

fn assert_grows(fences: &[Fence]) {
    assert!(fences.windows(2).all(|pair| pair[0] < pair[1]), "{fences:?}");
}

#[tokio::test]
async fn fencing_tokens_increase_across_managers() {
    each_backend(async |fixture| {
        let mut fences = Vec::new();
        for _ in 0..20 {
            fences.push(fence(fixture.manager()).await.unwrap());
            fences.push(fence(fixture.another_manager()).await.unwrap());
            let guard = fixture.manager().lock("job").acquire().await.unwrap();
            fences.push(guard.fence());
            guard.release().await.unwrap();
        }
        assert_grows(&fences);
    })
    .await;
}

#[tokio::test]
async fn fencing_tokens_increase_after_expiry_and_force_release() {
    each_backend(async |fixture| {
        let request = fixture.manager().lock("job").ttl(ms(1000)).never_renew();
        let first = request.acquire().await.unwrap();
        let request = fixture.another_manager().lock("job").wait(BELOW_DEFAULT_WAIT);
        let second = request.acquire().await.unwrap();
        assert!(fixture.manager().force_release("job").await.unwrap());
        let third = fixture.manager().lock("job").acquire().await.unwrap();
        assert_grows(&[first.fence(), second.fence(), third.fence()]);
    })
    .await;
}

#[tokio::test]
async fn renewal_keeps_fencing_token() {
    each_backend(async |fixture| {
        let lock = fixture.manager().lock("job").ttl(ms(10_000)).renew_every(ms(50));
        let guard = lock.acquire().await.unwrap();
        let fence = guard.fence();
        until_renewed(guard.lease()).await;
        assert_eq!([guard.fence(), guard.lease().fence()], [fence; 2]);
    })
    .await;
}

#[tokio::test]
async fn fence_behaves_like_u64() {
    let (low, high) = (Fence::from(7), Fence::from(1_000));
    assert!(low < high);
    assert_eq!(low.max(high), high);
    assert_eq!(high.get(), 1_000);
    assert_eq!(u64::from(high), 1_000);
    assert_eq!(high.to_string(), "1000");
    assert_eq!(Fence::from(u64::MAX).to_string(), "18446744073709551615");
    assert_eq!(HashSet::from([low, low, high]).len(), 2);
    assert_eq!(format!("{high:>6}").trim(), "1000");
}

#[tokio::test]
async fn fencing_token_fits_i64() {
    each_backend(async |fixture| {
        let fence = fence(fixture.manager()).await.unwrap();
        assert!(i64::try_from(fence.get()).is_ok(), "{fence}");
    })
    .await;
}

#[tokio::test]
async fn fencing_tokens_increase_under_contention() {
    #[distributed_lock(key = "job", on_conflict = "retry", wait = "60s", manager = locks)]
    async fn note(locks: LockManager, notes: std::sync::Arc<std::sync::Mutex<Vec<Fence>>>) -> Result<(), LockError> {
        notes.lock().unwrap().push(current_lease().fence());
        Ok(())
    }
    each_backend(async |fixture| {
        let notes = std::sync::Arc::default();
        let tasks: Vec<_> = (0..10)
            .map(|number| {
                let locks = [fixture.manager(), fixture.another_manager()][number % 2];
                spawn(note(locks.clone(), std::sync::Arc::clone(&notes)))
            })
            .collect();
        for task in tasks {
            soon("the task gets the lock", task).await.unwrap().unwrap();
        }
        free_soon(fixture.manager(), "job").await;
        assert_eq!(notes.lock().unwrap().len(), 10);
        assert_grows(&notes.lock().unwrap());
    })
    .await;
}
