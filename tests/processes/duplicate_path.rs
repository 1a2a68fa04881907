//! Workers refuse to start if a job could run the wrong function. This affects the whole test
//! binary, so no other test in it can use a worker.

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

struct Reports;

impl Reports {
    async fn send(&self) -> Result<(), LockError> {
        Ok(())
    }
}

trait Sending {
    async fn send(&self) -> Result<(), LockError>;
}

impl Sending for Reports {
    #[lock_runtime::distributed_lock(key = "report", on_conflict = "queue")]
    async fn send(self: &Reports) -> Result<(), LockError> {
        self.send().await
    }
}

#[tokio::test]
async fn worker_rejects_trait_method_with_name_of_inherent_method() {
    let locks = LockManager::in_memory();
    locks.queue().enqueue(Sending::send(&Reports)).await.unwrap();
    let error = locks.worker().run_until(async {}).await.unwrap_err().to_string();
    assert!(
        error.contains("Reports::send` has the name of an inherent method"),
        "{error}"
    );
}
