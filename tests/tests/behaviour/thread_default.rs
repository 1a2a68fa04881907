//! `set_default`: a manager for one thread.

use lock_runtime::jobs::Outcome;
use lock_runtime::{LockError, LockManager, distributed_lock};

#[distributed_lock(key = "default:<id>")]
async fn ship(id: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "default:<id>", on_conflict = "queue")]
async fn ship_later(id: u64) -> Result<Outcome<()>, LockError> {
    Ok(Outcome::Done(()))
}

#[distributed_lock(key = "default:1", manager = locks)]
async fn ship_with(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

#[tokio::test]
async fn the_newest_guard_applies_in_whatever_order_guards_are_dropped() {
    let (busy, free) = (LockManager::in_memory(), LockManager::in_memory());
    let _held = busy.lock("default:1").acquire().await.unwrap();
    let outer = busy.set_default();
    assert!(ship(1).await.unwrap_err().is_conflict());
    ship_with(&free).await.unwrap();
    let middle = free.set_default();
    tokio::spawn(ship(1)).await.unwrap().unwrap();
    drop(busy.set_default());
    ship(1).await.unwrap();
    let inner = busy.set_default();
    drop((outer, middle));
    assert!(ship(1).await.unwrap_err().is_conflict());
    assert!(matches!(ship_later(1).await, Ok(Outcome::Queued(_))));
    drop(inner);
    assert!(!ship(1).await.is_err_and(|error| error.is_conflict()));
}

#[tokio::test]
async fn another_thread_does_not_see_the_default() {
    let locks = LockManager::builder().url("memory://").owner("the default");
    let _guard = locks.connect().await.unwrap().set_default();
    let is_default = || format!("{:?}", LockManager::current()).contains("the default");
    assert!(is_default());
    assert!(!std::thread::spawn(is_default).join().unwrap());
}
