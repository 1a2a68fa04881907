//! Replaces the calls for the key `chat`, and holds it until it is killed.

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::runtime;

#[distributed_lock(key = "chat", on_conflict = "replace", ttl = "3s", wait = "60s", manager = locks)]
async fn answer(locks: &LockManager) -> Result<(), LockError> {
    println!("begins");
    std::future::pending().await
}

pub(crate) fn run(url: &str) {
    runtime().block_on(async { answer(&LockManager::connect(url).await.unwrap()).await.unwrap() });
}
