//! Several attributes on one function.

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{Count, Gate, current_lease, free_soon, held, ms, soon};
use lock_tests::{each_backend, spawn, until_waited_for};
use tokio::time::sleep;

use crate::support::current_key;

#[distributed_lock(key = "order:<id>", manager = locks)]
#[distributed_lock(key = "stock", on_conflict = "retry", wait = "60s", manager = locks)]
async fn ship(locks: LockManager, id: u64, gate: Gate) -> Result<String, LockError> {
    gate.pass().await;
    Ok(current_key())
}

#[tokio::test]
async fn locks_are_acquired_from_top_down() {
    each_backend(async |fixture| {
        let (other, gate) = (fixture.another_manager(), Gate::default());
        let stock = other.lock("stock").acquire().await.unwrap();
        let call = spawn(ship(fixture.manager().clone(), 7, gate.clone()));
        until_waited_for(other, "stock").await;
        assert!(held(other, "order:7").await);
        drop(stock);
        gate.open();
        assert_eq!(call.await.unwrap().unwrap(), "stock");
        free_soon(other, "order:7").await;
        free_soon(other, "stock").await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn loss_of_either_lease_stops_body_and_frees_other_lock() {
    for (lost, other) in [("order:7", "stock"), ("stock", "order:7")] {
        let (locks, gate) = (LockManager::in_memory(), Gate::default());
        let call = spawn(ship(locks.clone(), 7, gate.clone()));
        gate.entered().await;
        locks.force_release(lost).await.unwrap();
        let error = call.await.unwrap().unwrap_err();
        assert!(error.is_lost() && error.to_string().contains(lost), "{error}");
        free_soon(&locks, other).await;
    }
}

#[tokio::test(start_paused = true)]
async fn loss_of_upper_lease_ends_lower_wait() {
    let locks = LockManager::in_memory();
    let _stock = locks.lock("stock").acquire().await.unwrap();
    let call = spawn(ship(locks.clone(), 7, Gate::default()));
    until_waited_for(&locks, "stock").await;
    locks.force_release("order:7").await.unwrap();
    assert!(call.await.unwrap().unwrap_err().is_lost());
}

#[tokio::test(start_paused = true)]
async fn current_lease_shows_loss_of_upper_one() {
    #[distributed_lock(key = "order", on_lost = "continue", ttl = "1s", renew = false, manager = locks)]
    #[distributed_lock(key = "stock", on_lost = "continue", manager = locks)]
    async fn slow(locks: &LockManager) -> Result<(), LockError> {
        let lease = current_lease();
        sleep(ms(500)).await;
        lease.extend().await.unwrap();
        assert!((ms(900)..ms(1_000)).contains(&lease.remaining()));
        soon("the loss", async { tokio::join!(lease.lost(), lease.ended()) }).await;
        assert!(!lease.is_held());
        lease.ensure_held()
    }
    assert!(slow(&LockManager::in_memory()).await.unwrap_err().is_lost());
}

#[tokio::test]
async fn once_caches_result_in_either_place() {
    #[distributed_lock(key = "upper", once = "1h", on_conflict = "retry", manager = locks)]
    #[distributed_lock(key = "account", on_conflict = "retry", manager = locks)]
    async fn above(locks: &LockManager, runs: &Count) -> Result<u32, LockError> {
        runs.add();
        Ok(runs.get())
    }
    #[distributed_lock(key = "account", on_conflict = "retry", manager = locks)]
    #[distributed_lock(key = "lower", once = "1h", on_conflict = "retry", manager = locks)]
    async fn below(locks: &LockManager, runs: &Count) -> Result<u32, LockError> {
        runs.add();
        Ok(runs.get())
    }
    each_backend(async |fixture| {
        let runs = Count::default();
        for locks in [fixture.manager(), fixture.another_manager()] {
            assert_eq!(above(locks, &runs).await.unwrap(), 1);
            assert_eq!(below(locks, &runs).await.unwrap(), 2);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn skip_applies_only_to_its_own_lock() {
    #[distributed_lock(key = "a", manager = locks)]
    #[distributed_lock(key = "b", on_conflict = "skip", manager = locks)]
    #[distributed_lock(key = "c", manager = locks)]
    async fn sweep(locks: &LockManager) -> Result<Option<()>, LockError> {
        Ok(Some(()))
    }
    for (busy, expected) in [("a", Err(true)), ("b", Ok(None)), ("c", Err(true)), ("d", Ok(Some(())))] {
        let locks = LockManager::in_memory();
        let _guard = locks.lock(busy).acquire().await.unwrap();
        assert_eq!(
            sweep(&locks).await.map_err(|error| error.is_conflict()),
            expected,
            "{busy}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn hold_at_least_counts_only_if_body_has_run() {
    #[distributed_lock(key = "report", hold_at_least = "1h", manager = locks)]
    #[distributed_lock(key = "printer", manager = locks)]
    async fn print(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    let printer = locks.lock("printer").acquire().await.unwrap();
    print(&locks).await.unwrap_err();
    printer.release().await.unwrap();
    print(&locks).await.unwrap();
    sleep(ms(60_000)).await;
    assert!(held(&locks, "report").await && !held(&locks, "printer").await);
}

#[tokio::test]
async fn async_trait_method_has_both_locks() {
    #[async_trait::async_trait]
    trait Shop {
        async fn ship(&self, id: String) -> Result<(bool, String), LockError>;
    }
    #[async_trait::async_trait]
    impl Shop for LockManager {
        #[distributed_lock(key = "order:<id>", manager = self)]
        #[distributed_lock(key = "stock:<id>", manager = self)]
        async fn ship(&self, id: String) -> Result<(bool, String), LockError> {
            Ok((held(self, "order:7").await, current_key()))
        }
    }
    let seen = soon("the call", LockManager::in_memory().ship("7".into())).await;
    assert_eq!(seen.unwrap(), (true, "stock:7".into()));
}

#[tokio::test(start_paused = true)]
async fn lower_wait_is_no_body_for_shield_or_shutdown() {
    let fixture = lock_tests::Fixture::memory().await;
    let locks = fixture.manager();
    let _stock = fixture.another_manager().lock("stock").acquire().await.unwrap();
    let call = || ship(locks.clone(), 7, Gate::default());
    tokio::time::timeout(ms(100), lock_runtime::shield(call()))
        .await
        .unwrap_err();
    free_soon(locks, "order:7").await;

    let waiting = spawn(call());
    sleep(ms(100)).await;
    soon("the shutdown", locks.shutdown(ms(30_000))).await;
    assert!(matches!(waiting.await.unwrap(), Err(LockError::ShutDown { .. })));
}
