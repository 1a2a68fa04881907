//! `compensate`, which runs in place of a body whose lease was lost.

use std::time::Duration;

use lock_runtime::{LockError, LockManager, LostReason, current, distributed_lock, shield, spawn_blocking};
use lock_tests::common::{BELOW_DEFAULT_WAIT, Count, Gate, free_soon, held, ms, soon};
use lock_tests::{Fixture, each_backend, eventually, spawn};

use crate::support::{BodyError, ENDS, End, Log, LogOnDrop, end, run_to_end};

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Shipped,
    Refunded(u64, LostReason),
}

async fn refund(id: u64, reason: &LostReason, log: &Log) -> Result<Outcome, LockError> {
    log.push("refunded");
    Ok(Outcome::Refunded(id, *reason))
}

#[distributed_lock(
    key = "order:<id>",
    ttl = "6s",
    renew = "300ms",
    compensate = refund(id, &reason, &log),
    manager = locks
)]
async fn ship(locks: LockManager, id: u64, gate: Gate, log: Log) -> Result<Outcome, LockError> {
    let _local = LogOnDrop(log.clone());
    gate.pass().await;
    log.push("shipped");
    Ok(Outcome::Shipped)
}

#[tokio::test]
async fn lost_lease_drops_body_then_returns_compensation_output() {
    each_backend(async |fixture| {
        let (gate, log) = (Gate::default(), Log::default());
        let call = spawn(ship(fixture.manager().clone(), 7, gate.clone(), log.clone()));
        gate.entered().await;
        fixture.another_manager().force_release("order:7").await.unwrap();
        let outcome = soon("the compensation ends", call).await.unwrap().unwrap();
        assert_eq!(outcome, Outcome::Refunded(7, LostReason::Missing));
        assert_eq!(log.lines(), ["dropped", "refunded"]);
    })
    .await;
}

#[distributed_lock(key = "job", ttl = "20s", compensate = note(compensated), manager = locks)]
async fn ends(locks: LockManager, compensated: Count, gate: Gate, how: End) -> Result<(), BodyError> {
    gate.pass().await;
    end(how).await
}

async fn note(compensated: Count) -> Result<(), BodyError> {
    compensated.add();
    Ok(())
}

#[tokio::test]
async fn no_compensation_after_return_error_panic_or_cancellation() {
    let fixture = Fixture::memory().await;
    for how in ENDS {
        let (compensated, gate) = (Count::default(), Gate::default());
        let call = ends(fixture.manager().clone(), compensated.clone(), gate.clone(), how);
        run_to_end(call, &gate, how).await;
        free_soon(fixture.another_manager(), "job").await;
        assert_eq!(compensated.get(), 0, "{how:?}");
    }
}

#[tokio::test]
async fn no_compensation_after_conflict() {
    let fixture = Fixture::memory().await;
    let _held = fixture.another_manager().lock("job").acquire().await.unwrap();
    let compensated = Count::default();
    let locks = fixture.manager().clone();
    let call = ends(locks, compensated.clone(), Gate::default(), End::Returns);
    let error = call.await.unwrap_err();
    assert!(matches!(error, BodyError::Lock(error) if error.is_conflict()));
    assert_eq!(compensated.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn compensation_error_becomes_function_error() {
    #[distributed_lock(key = "job", ttl = "1s", renew = false, compensate = breaks(), manager = locks)]
    async fn endless(locks: &LockManager) -> Result<(), BodyError> {
        std::future::pending().await
    }
    async fn breaks() -> Result<(), BodyError> {
        Err(BodyError::Failed)
    }
    let locks = LockManager::in_memory();
    let error = soon("the compensation ends", endless(&locks)).await.unwrap_err();
    assert!(matches!(error, BodyError::Failed), "{error:?}");
}

async fn why(reason: LostReason) -> Result<LostReason, LockError> {
    Ok(reason)
}

#[tokio::test(start_paused = true)]
async fn compensation_receives_max_hold_reason() {
    #[distributed_lock(key = "job", ttl = "3s", renew = "200ms", max_hold = "3200ms", compensate = why(reason), manager = locks)]
    async fn held_too_long(locks: &LockManager) -> Result<LostReason, LockError> {
        std::future::pending().await
    }
    let locks = LockManager::in_memory();
    let reason = soon("the compensation ends", held_too_long(&locks)).await.unwrap();
    assert_eq!(reason, LostReason::MaxHold);
}

#[distributed_lock(key = "job", ttl = "20s", renew = "2s", compensate = why(reason), manager = locks)]
async fn endless(locks: LockManager, gate: Gate) -> Result<LostReason, LockError> {
    gate.pass().await;
    std::future::pending().await
}

#[tokio::test(start_paused = true)]
async fn compensation_receives_taken_reason() {
    let fixture = Fixture::memory().await;
    let gate = Gate::default();
    let call = spawn(endless(fixture.manager().clone(), gate.clone()));
    gate.entered().await;
    let next = fixture.another_manager().lock("job").wait(BELOW_DEFAULT_WAIT);
    let free = fixture.another_manager().force_release("job");
    let (next, freed) = tokio::join!(next.acquire(), free);
    assert!(freed.unwrap());
    let reason = soon("the compensation ends", call).await.unwrap().unwrap();
    assert_eq!(reason, LostReason::Taken);
    next.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn compensation_receives_shutdown_reason() {
    let locks = LockManager::in_memory();
    let gate = Gate::default();
    let call = spawn(endless(locks.clone(), gate.clone()));
    gate.entered().await;
    soon("the shutdown", locks.shutdown(Duration::ZERO)).await;
    let reason = soon("the compensation ends", call).await.unwrap().unwrap();
    assert_eq!(reason, LostReason::Shutdown);
}

#[tokio::test(start_paused = true)]
async fn compensation_arguments_are_cloned_before_body_starts() {
    #[derive(Clone)]
    struct Basket(Vec<u8>);

    #[distributed_lock(key = "job", ttl = "1s", renew = false, compensate = give_back(basket, id), manager = locks)]
    async fn eats(locks: &LockManager, mut basket: Basket, mut id: u8) -> Result<(Vec<u8>, u8), LockError> {
        basket.0.clear();
        id += 1;
        let (_eaten, _id) = (basket, id);
        std::future::pending().await
    }
    async fn give_back(basket: Basket, id: u8) -> Result<(Vec<u8>, u8), LockError> {
        Ok((basket.0, id))
    }
    let locks = LockManager::in_memory();
    let call = eats(&locks, Basket(vec![1, 2]), 7);
    assert_eq!(soon("the compensation ends", call).await.unwrap(), (vec![1, 2], 7));
}

#[tokio::test(start_paused = true)]
async fn parameters_unused_by_compensation_need_no_clone() {
    struct Unique(u8);

    #[distributed_lock(key = "job", ttl = "1s", renew = false, compensate = give_up(), manager = locks)]
    async fn keeps(locks: &LockManager, unique: Unique) -> Result<u8, LockError> {
        std::future::pending::<()>().await;
        Ok(unique.0)
    }
    async fn give_up() -> Result<u8, LockError> {
        Ok(0)
    }
    let locks = LockManager::in_memory();
    let call = keeps(&locks, Unique(1));
    assert_eq!(soon("the compensation ends", call).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn compensation_has_no_current_lease() {
    #[distributed_lock(key = "job", ttl = "1s", renew = false, compensate = has_no_lease(), manager = locks)]
    async fn expires(locks: &LockManager) -> Result<bool, LockError> {
        std::future::pending().await
    }
    async fn has_no_lease() -> Result<bool, LockError> {
        tokio::task::yield_now().await;
        Ok(current().is_none())
    }
    let locks = LockManager::in_memory();
    let none = soon("the compensation ends", expires(&locks)).await.unwrap();
    assert!(none, "current() is Some in a compensation");
}

#[tokio::test]
async fn lock_is_released_before_compensation_ends() {
    // The ttl is a minute, so only a release can free the lock in time.
    #[distributed_lock(key = "job", ttl = "60s", compensate = takes(others), manager = locks)]
    async fn endless(locks: LockManager, others: LockManager, gate: Gate) -> Result<bool, LockError> {
        gate.pass().await;
        std::future::pending().await
    }
    async fn takes(others: LockManager) -> Result<bool, LockError> {
        let guard = others.lock("job").wait(BELOW_DEFAULT_WAIT).acquire().await?;
        guard.release().await?;
        Ok(true)
    }
    each_backend(async |fixture| {
        let gate = Gate::default();
        let others = fixture.another_manager().clone();
        let call = spawn(endless(fixture.manager().clone(), others, gate.clone()));
        gate.entered().await;
        soon("the shutdown", fixture.manager().shutdown(Duration::ZERO)).await;
        assert!(soon("the compensation ends", call).await.unwrap().unwrap());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_compensation_does_not_run_again() {
    #[distributed_lock(key = "job", ttl = "1s", renew = false, compensate = hangs(begun), manager = locks)]
    async fn expires(locks: LockManager, begun: Count) -> Result<(), LockError> {
        std::future::pending().await
    }
    async fn hangs(begun: Count) -> Result<(), LockError> {
        begun.add();
        std::future::pending().await
    }
    let fixture = Fixture::memory().await;
    let begun = Count::default();
    let call = spawn(expires(fixture.manager().clone(), begun.clone()));
    eventually("the compensation has begun", BELOW_DEFAULT_WAIT, async || {
        begun.get() == 1
    })
    .await;
    call.abort();
    assert!(call.await.unwrap_err().is_cancelled());
    free_soon(fixture.another_manager(), "job").await;
    assert_eq!(begun.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn no_compensation_when_ttl_passes_after_body_finished() {
    #[distributed_lock(key = "job", ttl = "1s", renew = false, compensate = note_one(again), manager = locks)]
    async fn quick(locks: &LockManager, again: Count) -> Result<u8, LockError> {
        Ok(1)
    }
    async fn note_one(again: Count) -> Result<u8, LockError> {
        again.add();
        Ok(2)
    }
    let fixture = Fixture::memory().await;
    let again = Count::default();
    assert_eq!(quick(fixture.manager(), again.clone()).await.unwrap(), 1);
    tokio::time::sleep(ms(1100)).await;
    assert_eq!(again.get(), 0);
    assert!(!held(fixture.another_manager(), "job").await);
}

#[distributed_lock(key = "charge", compensate = locked_refund(locks, work), manager = locks)]
async fn charge(locks: LockManager, gate: Gate, work: Duration) -> Result<&'static str, LockError> {
    gate.pass().await;
    Ok("charged")
}

#[distributed_lock(key = "charge", on_conflict = "retry", manager = locks)]
async fn locked_refund(locks: LockManager, work: Duration) -> Result<&'static str, LockError> {
    tokio::time::sleep(work).await;
    Ok("refunded")
}

async fn charge_during_shutdown(fixture: &Fixture, refund_time: Duration) -> Result<&'static str, LockError> {
    let gate = Gate::default();
    let call = spawn(charge(fixture.manager().clone(), gate.clone(), refund_time));
    gate.entered().await;
    fixture.manager().shutdown(Duration::ZERO).await;
    call.await.unwrap()
}

#[tokio::test]
async fn compensation_calls_locked_function_during_shutdown() {
    each_backend(async |fixture| {
        assert_eq!(charge_during_shutdown(&fixture, ms(10)).await.unwrap(), "refunded");
        free_soon(fixture.another_manager(), "charge").await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_ends_lease_of_slow_compensation() {
    let (fixture, started) = (Fixture::memory().await, tokio::time::Instant::now());
    let error = charge_during_shutdown(&fixture, ms(60_000)).await.unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::Shutdown));
    assert!(started.elapsed() <= ms(5_000));
    free_soon(fixture.another_manager(), "charge").await;
}

/// Counts its runs.
#[distributed_lock(key = "stock", compensate = std::future::ready(Ok(())), manager = locks)]
async fn reserve(locks: LockManager, runs: Count) -> Result<(), LockError> {
    runs.add();
    Ok(())
}

/// Declares functions that await `nested` under the lock `order`.
macro_rules! callers {
    ($($name:ident($($option:tt)*);)*) => {$(
        #[distributed_lock(key = "order", manager = locks, $($option)*)]
        async fn $name(locks: LockManager, nested: impl Future<Output = Result<(), LockError>>) -> Result<(), LockError> {
            Box::pin(nested).await
        }
    )*};
}

callers! {
    aborts();
    reenters(reentrant);
    continues(on_lost = "continue");
    compensates(compensate = std::future::ready(Ok(())));
}

#[track_caller]
fn assert_names_both_cures(refused: Result<(), LockError>) {
    let error = refused.unwrap_err();
    assert!(
        matches!(
            error,
            LockError::InvalidOption {
                option: "compensate",
                ..
            }
        ),
        "{error}"
    );
    let text = error.to_string();
    assert!(
        text.contains("shield") && text.contains("function a `compensate`"),
        "{text}"
    );
}

#[tokio::test]
async fn call_is_refused_if_annotated_caller_would_drop_its_compensation() {
    each_backend(async |fixture| {
        let runs = Count::default();
        let locks = || fixture.manager().clone();
        let nested = || reserve(locks(), runs.clone());
        assert_names_both_cures(aborts(locks(), nested()).await);
        let through_run = async { locks().lock("customer").run(nested()).await? };
        assert_names_both_cures(aborts(locks(), through_run).await);
        assert_names_both_cures(continues(locks(), reenters(locks(), nested())).await);
        assert_names_both_cures(aborts(locks(), shield(reenters(locks(), nested()))).await);
        // The call does not ask for its lock, so it meets no conflict.
        let _guard = fixture
            .another_manager()
            .lock("stock")
            .wait(BELOW_DEFAULT_WAIT)
            .acquire()
            .await
            .unwrap();
        assert_names_both_cures(aborts(locks(), nested()).await);
        assert_eq!(runs.get(), 0);
    })
    .await;
}

#[tokio::test]
async fn nested_call_runs_if_it_is_not_dropped_or_its_caller_compensates() {
    each_backend(async |fixture| {
        let runs = Count::default();
        let locks = || fixture.manager().clone();
        let nested = || reserve(locks(), runs.clone());
        aborts(locks(), shield(nested())).await.unwrap();
        compensates(locks(), nested()).await.unwrap();
        compensates(locks(), reenters(locks(), nested())).await.unwrap();
        continues(locks(), nested()).await.unwrap();
        let call = nested();
        let blocking = move || tokio::runtime::Handle::current().block_on(call);
        aborts(locks(), async { spawn_blocking(blocking).await.unwrap() })
            .await
            .unwrap();
        let shielded = async { shield(nested()).await };
        locks().lock("order").run(shielded).await.unwrap().unwrap();
        assert_eq!(runs.get(), 6);
    })
    .await;
}
