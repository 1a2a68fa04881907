//! The in-memory backend follows tokio's paused clock, so users can test renewal and expiry without
//! waiting in real time.

use std::time::Duration;

use lock_runtime::{LockError, LockGuard, LockManager, LostReason, distributed_lock};
use lock_tests::common::{current_lease, drift, held};
use lock_tests::spawn;
use tokio::time::{Instant, advance, sleep};

const HOUR: Duration = Duration::from_secs(3600);
const SECOND: Duration = Duration::from_secs(1);
/// The tolerance for virtual time: timers have a resolution of 1 ms, and some run in sequence.
const CLOSE: Duration = SECOND;

/// Acquires a lease of one hour that is never renewed.
async fn an_hour(locks: &LockManager) -> LockGuard {
    locks.lock("job").ttl(HOUR).never_renew().acquire().await.unwrap()
}

fn assert_at(begun: Instant, expected: Duration) {
    let elapsed = begun.elapsed();
    assert!(elapsed >= expected, "after {elapsed:?}, expected {expected:?}");
    assert!(elapsed <= expected + CLOSE, "after {elapsed:?}, expected {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn lease_expires_in_virtual_time() {
    let (locks, begun) = (LockManager::in_memory(), Instant::now());
    let guard = an_hour(&locks).await;
    assert_eq!(guard.lease().lost().await, LostReason::Expired);
    assert_at(begun, HOUR - drift(HOUR));
    assert!(!guard.lease().is_held());
}

#[tokio::test(start_paused = true)]
async fn remaining_time_follows_virtual_clock() {
    let locks = LockManager::in_memory();
    let guard = an_hour(&locks).await;
    let before = guard.lease().remaining();
    advance(HOUR / 2).await;
    assert_eq!(before - guard.lease().remaining(), HOUR / 2);
    assert!(guard.lease().is_held());
    advance(HOUR / 2).await;
    assert!(!guard.lease().is_held());
}

#[tokio::test(start_paused = true)]
async fn unrenewed_lock_is_free_after_virtual_ttl() {
    let (locks, begun) = (LockManager::in_memory(), Instant::now());
    let guard = an_hour(&locks).await;
    advance(HOUR - drift(HOUR) - SECOND).await;
    assert!(held(&locks, "job").await);
    assert!(begun.elapsed() < HOUR);
    advance(drift(HOUR) + 2 * SECOND).await;
    assert!(!held(&locks, "job").await);
    drop(guard);
}

#[tokio::test(start_paused = true)]
async fn lease_is_renewed_throughout_virtual_day() {
    #[distributed_lock(key = "job", ttl = "1m", manager = locks)]
    async fn day(locks: &LockManager) -> Result<bool, LockError> {
        sleep(24 * HOUR).await;
        Ok(current_lease().is_held())
    }
    assert!(day(&LockManager::in_memory()).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn default_renewal_interval_is_one_third_of_ttl() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("job").ttl(Duration::from_secs(30)).acquire().await.unwrap();
    let mut renewals = 0;
    let mut before = guard.lease().remaining();
    for _ in 0..3000 {
        sleep(Duration::from_millis(100)).await;
        let now = guard.lease().remaining();
        renewals += u32::from(now > before);
        before = now;
    }
    // Five minutes contain 30 intervals of 10 s, and each interval has some jitter.
    assert!((25..=36).contains(&renewals), "{renewals} renewals");
}

#[tokio::test(start_paused = true)]
async fn renew_every_follows_virtual_clock() {
    let locks = LockManager::in_memory();
    let request = locks.lock("job").ttl(HOUR).renew_every(60 * SECOND);
    let guard = request.acquire().await.unwrap();
    let mut lowest = guard.lease().remaining();
    for _ in 0..3600 {
        sleep(SECOND).await;
        lowest = lowest.min(guard.lease().remaining());
    }
    let whole = HOUR - drift(HOUR);
    assert!(lowest > whole - 90 * SECOND, "{lowest:?} of {whole:?} were left");
}

#[tokio::test(start_paused = true)]
async fn max_hold_cancels_body_in_virtual_time() {
    #[distributed_lock(key = "job", ttl = "10s", max_hold = "2h", manager = locks)]
    async fn long(locks: &LockManager) -> Result<(), LockError> {
        sleep(24 * HOUR).await;
        Ok(())
    }
    let begun = Instant::now();
    let error = long(&LockManager::in_memory()).await.unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::MaxHold));
    assert_at(begun, 2 * HOUR);
}

#[tokio::test(start_paused = true)]
async fn wait_ends_in_virtual_time() {
    #[distributed_lock(key = "job", on_conflict = "retry", wait = "30m", backoff = "2h..2h", manager = locks)]
    async fn patient(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    let _held = an_hour(&locks).await;
    let begun = Instant::now();
    assert!(patient(&locks).await.unwrap_err().is_conflict());
    assert_at(begun, HOUR / 2);
}

#[tokio::test(start_paused = true)]
async fn expiry_wakes_waiter_in_virtual_time() {
    #[distributed_lock(key = "job", on_conflict = "retry", wait = "3h", backoff = "2h..2h", manager = locks)]
    async fn patient(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let (locks, begun) = (LockManager::in_memory(), Instant::now());
    let guard = an_hour(&locks).await;
    patient(&locks).await.unwrap();
    assert!(begun.elapsed() >= HOUR - drift(HOUR), "{:?}", begun.elapsed());
    assert!(begun.elapsed() <= HOUR + CLOSE, "{:?}", begun.elapsed());
    drop(guard);
}

#[tokio::test(start_paused = true)]
async fn release_wakes_waiter_in_virtual_time() {
    #[distributed_lock(key = "job", on_conflict = "retry", wait = "3h", backoff = "2h..2h", manager = locks)]
    async fn patient(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let (locks, begun) = (LockManager::in_memory(), Instant::now());
    let guard = an_hour(&locks).await;
    let release = async {
        sleep(HOUR / 2).await;
        guard.release().await.unwrap();
    };
    let (patient, ()) = tokio::join!(patient(&locks), release);
    patient.unwrap();
    assert_at(begun, HOUR / 2);
}

#[tokio::test(start_paused = true)]
async fn hold_at_least_ends_in_virtual_time() {
    #[distributed_lock(key = "job", ttl = "10s", hold_at_least = "1h", manager = locks)]
    async fn short(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let (locks, begun) = (LockManager::in_memory(), Instant::now());
    short(&locks).await.unwrap();
    assert!(begun.elapsed() >= HOUR || held(&locks, "job").await);
    let request = locks.lock("job").wait(3 * HOUR).backoff(2 * HOUR, 2 * HOUR);
    let next = request.acquire().await.unwrap();
    assert_at(begun, HOUR);
    next.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn shutdown_grace_period_ends_in_virtual_time() {
    #[distributed_lock(key = "job", ttl = "10s", manager = locks)]
    async fn long(locks: LockManager) -> Result<(), LockError> {
        sleep(24 * HOUR).await;
        Ok(())
    }
    let locks = LockManager::in_memory();
    let call = spawn(long(locks.clone()));
    sleep(SECOND).await;
    let begun = Instant::now();
    locks.shutdown(HOUR).await;
    assert_at(begun, HOUR);
    let error = call.await.unwrap().unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::Shutdown));
}

#[tokio::test(start_paused = true)]
async fn waiters_run_one_after_another_in_virtual_time() {
    #[distributed_lock(key = "job", ttl = "10s", on_conflict = "retry", wait = "24h", manager = locks)]
    async fn turn(locks: LockManager) -> Result<(), LockError> {
        sleep(60 * SECOND).await;
        Ok(())
    }
    let (locks, begun) = (LockManager::in_memory(), Instant::now());
    let turns: Vec<_> = (0..10).map(|_| spawn(turn(locks.clone()))).collect();
    for turn in turns {
        turn.await.unwrap().unwrap();
    }
    assert!(begun.elapsed() >= 600 * SECOND, "{:?}", begun.elapsed());
    assert!(begun.elapsed() <= 660 * SECOND, "{:?}", begun.elapsed());
}
