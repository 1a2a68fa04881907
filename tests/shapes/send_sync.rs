//! Public types and futures can be used in spawned tokio tasks.

use lock_runtime::{
    Fence, Holder, Key, Lease, LockError, LockGuard, LockManager, LockManagerBuilder, LockRequest, LostReason,
    distributed_lock,
};
use std::time::Duration;

fn send_value<T: Send>(_: T) {}

#[test]
fn public_types_are_send_sync_and_unpin() {
    fn check<T: Send + Sync + Unpin + 'static>() {}
    check::<Fence>();
    check::<Holder>();
    check::<Key>();
    check::<Lease>();
    check::<LockError>();
    check::<LockGuard>();
    check::<LockManager>();
    check::<LockManagerBuilder>();
    check::<LockRequest>();
    check::<LostReason>();
}

#[test]
fn public_futures_are_send() {
    let manager = LockManager::in_memory();
    send_value(LockManager::connect("memory://"));
    send_value(LockManager::builder().url("memory://").connect());
    send_value(manager.inspect("key"));
    send_value(manager.force_release("key"));
    send_value(manager.shutdown(Duration::ZERO));
    send_value(manager.lock("key").acquire());
    send_value(manager.lock("key").try_acquire());
    send_value(manager.lock("key").run(std::future::ready(1)));
    send_value(|guard: LockGuard| send_value(guard.release()));
    send_value(|lease: Lease| send_value(lease.lost()));
}

#[test]
fn future_of_annotated_function_is_send() {
    #[distributed_lock(key = "send:<id>", on_conflict = "retry", compensate = undo(id))]
    async fn ship<T: Sync>(id: u64, text: &str, list: &[T]) -> Result<usize, LockError> {
        tokio::task::yield_now().await;
        Ok(text.len() + list.len())
    }
    async fn undo(_: u64) -> Result<usize, LockError> {
        Ok(0)
    }
    send_value(ship(1, "a", &[1]));
}

#[test]
fn body_need_not_be_send() {
    #[distributed_lock(key = "send:local")]
    async fn ship() -> Result<usize, LockError> {
        let local = std::rc::Rc::new(1);
        tokio::task::yield_now().await;
        Ok(*local)
    }
    assert_eq!(crate::run(ship()).unwrap(), 1);
}
