//! Workers refuse to start if two functions have the same path. This affects the whole test binary,
//! so no other test in it can use a worker.

use lock_runtime::jobs::Outcome;
use lock_runtime::{LockError, LockManager};

/// Defines and calls a function named `job`.
async fn weekly(locks: &LockManager) -> Result<Outcome<u8>, LockError> {
    #[lock_runtime::distributed_lock(key = "job", on_conflict = "queue", manager = locks)]
    async fn job(#[state] locks: &LockManager) -> Result<Outcome<u8>, LockError> {
        let _ = locks;
        Ok(Outcome::Done(7))
    }
    job(locks).await
}

/// Defines and calls a second function with the same path.
async fn monthly(locks: &LockManager) -> Result<Outcome<u8>, LockError> {
    #[lock_runtime::distributed_lock(key = "job", on_conflict = "queue", manager = locks)]
    async fn job(#[state] locks: &LockManager) -> Result<Outcome<u8>, LockError> {
        let _ = locks;
        Ok(Outcome::Done(30))
    }
    job(locks).await
}

#[tokio::test]
async fn worker_rejects_two_functions_with_same_path() {
    let locks = LockManager::in_memory();
    let worker = locks.worker().state(locks.clone());
    let refused = worker.run_until(std::future::pending::<()>()).await;
    let Err(error @ LockError::InvalidWorker { .. }) = refused else {
        panic!("{refused:?}");
    };
    let text = error.to_string();
    assert!(
        text.contains("duplicate_path::job") && text.contains("rename"),
        "{text}"
    );
}

#[tokio::test]
async fn direct_calls_work_despite_duplicate_path() {
    let locks = LockManager::in_memory();
    assert_eq!(weekly(&locks).await.unwrap(), Outcome::Done(7));
    assert_eq!(monthly(&locks).await.unwrap(), Outcome::Done(30));
}
