//! When a lease counts as lost, and how `on_lost` handles it.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, LostReason, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, Count, Gate, current_lease, held, ms, soon};
use lock_tests::{Fixture, each_backend, eventually, spawn};

use crate::support::{Log, LogOnDrop};

/// Waits for the gate to open, and then never returns.
#[distributed_lock(key = "job", ttl = "6s", renew = "2s", manager = locks)]
async fn endless(locks: LockManager, gate: Gate, log: Log) -> Result<(), LockError> {
    let _probe = LogOnDrop(log.clone());
    gate.pass().await;
    log.push("went on");
    std::future::pending().await
}

/// Waits for the gate to open and for its lease to be lost, and returns the reason.
#[distributed_lock(key = "job", ttl = "6s", renew = "2s", on_lost = "continue", manager = locks)]
async fn continues(locks: LockManager, gate: Gate) -> Result<LostReason, LockError> {
    let lease = current_lease();
    assert!(lease.is_held());
    lease.ensure_held().unwrap();
    gate.pass().await;
    let reason = soon("the loss is noticed", lease.lost()).await;
    assert!(!lease.is_held());
    assert_eq!(lease.remaining(), Duration::ZERO);
    let error = lease.ensure_held().unwrap_err();
    assert!(error.is_lost(), "{error:?}");
    assert_eq!(error.lost_reason(), Some(reason));
    assert_eq!(error.key().unwrap().as_str(), "job");
    assert!(!current_lease().is_held(), "current() is the lost lease");
    Ok(reason)
}

/// Makes the holder lose its lease.
async fn force_release(fixture: &Fixture) {
    assert!(fixture.another_manager().force_release("job").await.unwrap());
}

async fn take_over(fixture: &Fixture) -> lock_runtime::LockGuard {
    let next = fixture.another_manager().lock("job").wait(BELOW_DEFAULT_WAIT);
    let (next, ()) = tokio::join!(next.acquire(), force_release(fixture));
    next.unwrap()
}

#[tokio::test]
async fn deleted_lock_drops_body_and_is_not_recreated() {
    each_backend(async |fixture| {
        let (gate, log) = (Gate::default(), Log::default());
        let call = spawn(endless(fixture.manager().clone(), gate.clone(), log.clone()));
        gate.entered().await;
        force_release(&fixture).await;
        let error = soon("the loss is noticed", call).await.unwrap().unwrap_err();
        assert!(error.is_lost(), "{error:?}");
        assert!(matches!(error, LockError::Lost { .. }), "{error:?}");
        assert_eq!(error.lost_reason(), Some(LostReason::Missing));
        assert_eq!(error.key().unwrap().as_str(), "job");
        assert_eq!(log.lines(), ["dropped"]);
        assert!(!held(fixture.another_manager(), "job").await);
    })
    .await;
}

#[tokio::test]
async fn taken_lock_drops_body_and_keeps_new_holder() {
    each_backend(async |fixture| {
        let (gate, log) = (Gate::default(), Log::default());
        let call = spawn(endless(fixture.manager().clone(), gate.clone(), log.clone()));
        gate.entered().await;
        let next = take_over(&fixture).await;
        let error = soon("the loss is noticed", call).await.unwrap().unwrap_err();
        assert_eq!(error.lost_reason(), Some(LostReason::Taken));
        assert_eq!(log.lines(), ["dropped"]);
        next.release().await.expect("the new holder still has its lock");
    })
    .await;
}

#[tokio::test]
async fn body_that_yields_after_expiry_is_not_polled_again() {
    #[distributed_lock(key = "job", ttl = "1s", renew = false, manager = locks)]
    async fn blocks(locks: &LockManager, log: &Log) -> Result<(), LockError> {
        std::thread::sleep(ms(1100));
        // The body is ready again at once, but its lease has expired.
        tokio::task::yield_now().await;
        log.push("polled after the loss");
        Ok(())
    }
    let locks = LockManager::in_memory();
    let log = Log::default();
    let error = blocks(&locks, &log).await.unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::Expired), "{error:?}");
    assert_eq!(log.lines(), [""; 0]);
}

#[tokio::test]
async fn body_woken_after_expiry_is_not_polled_again() {
    #[distributed_lock(key = "job", ttl = "1s", renew = false, manager = locks)]
    async fn waits(locks: &LockManager, gate: &Gate, log: &Log) -> Result<(), LockError> {
        gate.pass().await;
        log.push("polled after the loss");
        Ok(())
    }
    let locks = LockManager::in_memory();
    let (gate, log) = (Gate::default(), Log::default());
    let blocks_the_thread = async {
        gate.entered().await;
        std::thread::sleep(ms(1100));
        gate.open();
    };
    let (lost, ()) = tokio::join!(waits(&locks, &gate, &log), blocks_the_thread);
    let error = lost.unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::Expired), "{error:?}");
    assert_eq!(log.lines(), [""; 0]);
}

#[tokio::test]
async fn body_that_finishes_after_expiry_returns_lost() {
    #[distributed_lock(key = "job", ttl = "1s", renew = false, manager = locks)]
    async fn ends_late(locks: &LockManager) -> Result<(), LockError> {
        std::thread::sleep(ms(1100));
        Ok(())
    }
    let locks = LockManager::in_memory();
    let error = ends_late(&locks).await.unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::Expired), "{error:?}");
}

#[tokio::test]
async fn lost_lease_cancels_busy_looping_body() {
    #[distributed_lock(key = "job", ttl = "400ms", renew = false, manager = locks)]
    async fn busy(locks: &LockManager, log: &Log) -> Result<(), LockError> {
        let _probe = LogOnDrop(log.clone());
        loop {
            tokio::task::yield_now().await;
        }
    }
    let locks = LockManager::in_memory();
    let log = Log::default();
    let error = soon("it is aborted", busy(&locks, &log)).await.unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::Expired), "{error:?}");
    assert_eq!(log.lines(), ["dropped"]);
}

#[tokio::test(start_paused = true)]
async fn skip_policy_returns_lost_lease_as_error() {
    #[distributed_lock(key = "job", ttl = "1s", renew = false, on_conflict = "skip", manager = locks)]
    async fn skips(locks: &LockManager) -> Result<Option<u8>, LockError> {
        std::future::pending().await
    }
    let locks = LockManager::in_memory();
    let error = soon("the lease ends", skips(&locks)).await.unwrap_err();
    assert!(error.is_lost(), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn retry_policy_does_not_rerun_lost_body() {
    #[distributed_lock(key = "job", ttl = "1s", renew = false, on_conflict = "retry", manager = locks)]
    async fn retries(locks: &LockManager, ran: &Count) -> Result<(), LockError> {
        ran.add();
        std::future::pending().await
    }
    let locks = LockManager::in_memory();
    let ran = Count::default();
    let error = soon("the lease ends", retries(&locks, &ran)).await.unwrap_err();
    assert!(error.is_lost(), "{error:?}");
    assert_eq!(ran.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn on_lost_continue_lets_body_observe_missing_lock() {
    let fixture = Fixture::memory().await;
    let gate = Gate::default();
    let call = spawn(continues(fixture.manager().clone(), gate.clone()));
    gate.entered().await;
    force_release(&fixture).await;
    gate.open();
    assert_eq!(soon("the body ends", call).await.unwrap().unwrap(), LostReason::Missing);
}

#[tokio::test(start_paused = true)]
async fn on_lost_continue_lets_body_observe_taken_lock() {
    let fixture = Fixture::memory().await;
    let gate = Gate::default();
    let call = spawn(continues(fixture.manager().clone(), gate.clone()));
    gate.entered().await;
    let next = take_over(&fixture).await;
    gate.open();
    assert_eq!(soon("the body ends", call).await.unwrap().unwrap(), LostReason::Taken);
    assert!(held(fixture.manager(), "job").await, "the new lock was deleted");
    next.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn on_lost_continue_returns_output_after_expiry_or_max_hold() {
    #[distributed_lock(key = "job", ttl = "1s", renew = false, on_lost = "continue", manager = locks)]
    async fn expires(locks: &LockManager) -> Result<LostReason, LockError> {
        Ok(current_lease().lost().await)
    }
    #[distributed_lock(key = "job", ttl = "3s", renew = "200ms", max_hold = "3200ms", on_lost = "continue", manager = locks)]
    async fn held_too_long(locks: &LockManager) -> Result<LostReason, LockError> {
        Ok(current_lease().lost().await)
    }
    let fixture = Fixture::memory().await;
    let locks = fixture.manager();
    assert_eq!(soon("a loss", expires(locks)).await.unwrap(), LostReason::Expired);
    assert_eq!(soon("a loss", held_too_long(locks)).await.unwrap(), LostReason::MaxHold);
}

#[tokio::test]
async fn lost_future_is_pending_until_lease_is_lost() {
    each_backend(async |fixture| {
        let request = fixture.manager().lock("job").ttl(ms(6000)).renew_every(ms(200));
        let guard = request.acquire().await.unwrap();
        let lease = guard.lease().clone();
        let mut lost = std::pin::pin!(lease.lost());
        let waits = tokio::time::timeout(ms(500), lost.as_mut()).await;
        assert!(waits.is_err(), "{waits:?}");
        force_release(&fixture).await;
        assert_eq!(soon("the loss is noticed", lost).await, LostReason::Missing);
        assert_eq!(soon("a lost lease stays lost", lease.lost()).await, LostReason::Missing);
    })
    .await;
}

#[tokio::test]
async fn every_lease_clone_observes_loss() {
    let fixture = Fixture::memory().await;
    let request = fixture.manager().lock("job").ttl(ms(6000)).renew_every(ms(200));
    let guard = request.acquire().await.unwrap();
    let watchers: Vec<_> = (0..3)
        .map(|_| {
            let lease = guard.lease().clone();
            spawn(async move { lease.lost().await })
        })
        .collect();
    force_release(&fixture).await;
    for watcher in watchers {
        assert_eq!(soon("the loss is noticed", watcher).await.unwrap(), LostReason::Missing);
    }
    eventually("the guard knows", BELOW_DEFAULT_WAIT, async || !guard.lease().is_held()).await;
}

#[tokio::test]
async fn lost_reasons_have_distinct_messages() {
    let reasons = [
        LostReason::Expired,
        LostReason::Taken,
        LostReason::Missing,
        LostReason::MaxHold,
        LostReason::Shutdown,
    ];
    let texts: std::collections::HashSet<String> = reasons.iter().map(LostReason::to_string).collect();
    assert_eq!(texts.len(), reasons.len());
    assert!(texts.iter().all(|text| !text.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn ended_returns_after_release_and_after_loss() {
    let locks = LockManager::in_memory();
    for is_released in [true, false] {
        let guard = locks.lock("feed").acquire().await.unwrap();
        let lease = guard.lease().clone();
        let task = spawn(async move { lease.ended().await });
        tokio::time::sleep(ms(60_000)).await;
        assert!(!task.is_finished());
        if is_released {
            drop(guard);
        } else {
            locks.force_release("feed").await.unwrap();
        }
        soon("the lease ends", task).await.unwrap();
    }
}
