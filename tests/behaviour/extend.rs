//! `Lease::extend`: a lease that lasts as long as its holder makes progress.

use std::time::Duration;

use lock_runtime::{LockManager, LostReason};
use lock_tests::common::{ms, soon};
use lock_tests::{Fixture, each_backend};
use tokio::time::{Instant, sleep};

const TTL: Duration = Duration::from_secs(60);

#[tokio::test]
async fn extend_fails_on_lost_or_released_lease() {
    each_backend(async |fixture: Fixture| {
        let acquire = || fixture.manager().lock("job").ttl(TTL).never_renew().acquire();
        let guard = acquire().await.unwrap();
        fixture.another_manager().force_release("job").await.unwrap();
        assert_eq!(
            guard.extend().await.unwrap_err().lost_reason(),
            Some(LostReason::Missing)
        );
        let released = acquire().await.unwrap().lease().clone();
        let ended = futures_util::FutureExt::now_or_never(released.extend());
        assert!(ended.unwrap().unwrap_err().is_lost());
        drop(soon("the lock is free", acquire()).await.unwrap());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lease_expires_one_ttl_after_last_extend() {
    let request = LockManager::in_memory().lock("job").ttl(TTL).never_renew();
    let guard = request.acquire().await.unwrap();
    for _ in 0..5 {
        sleep(TTL / 2).await;
        guard.extend().await.unwrap();
    }
    let extended = Instant::now();
    assert_eq!(guard.lease().lost().await, LostReason::Expired);
    assert_eq!(extended.elapsed().as_secs(), 59);
    let error = guard.extend().await.unwrap_err();
    assert!(
        error.to_string().contains("(its ttl ran out before it was renewed)"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn extend_contacts_backend_even_if_no_time_has_passed() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("job").acquire().await.unwrap();
    guard.extend().await.unwrap();
    locks.force_release("job").await.unwrap();
    assert!(guard.extend().await.unwrap_err().is_lost());
}

#[tokio::test(start_paused = true)]
async fn extend_does_not_exceed_max_hold() {
    let request = LockManager::in_memory().lock("job").ttl(TTL).never_renew();
    let guard = request.max_hold(TTL + TTL / 4).acquire().await.unwrap();
    sleep(TTL / 2).await;
    guard.extend().await.unwrap();
    assert_eq!(guard.lease().remaining(), TTL * 3 / 4);
    sleep(TTL * 3 / 4).await;
    assert_eq!(
        guard.extend().await.unwrap_err().lost_reason(),
        Some(LostReason::MaxHold)
    );
}

#[tokio::test(start_paused = true)]
async fn leader_that_stops_extending_is_replaced() {
    let (locks, began) = (LockManager::in_memory(), Instant::now());
    let hanging = locks.election("leader").ttl(TTL).never_renew().lead(async |lease| {
        sleep(TTL / 2).await;
        lease.extend().await.unwrap();
        std::future::pending::<()>().await;
    });
    let standby = async {
        sleep(ms(1)).await;
        locks.election("leader").lead(async |_| began.elapsed()).await.unwrap()
    };
    tokio::select! {
        _ = hanging => panic!("it never ends"),
        replaced_after = standby => assert!((89..=90).contains(&replaced_after.as_secs()), "{replaced_after:?}"),
    }
}
