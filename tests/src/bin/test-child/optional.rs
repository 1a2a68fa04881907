//! `optional URL`: twenty callers repeat a call that may run without its lock, until the process is
//! killed. It prints how each has ended.

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::runtime;

#[distributed_lock(key = "held", on_unavailable = "run", manager = locks)]
async fn optional(locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

pub(crate) fn run(url: &str) {
    runtime().block_on(async {
        let locks = LockManager::connect(url).await.unwrap();
        let caller = async |_| {
            loop {
                match optional(&locks).await {
                    Ok(()) => println!("ran"),
                    Err(error) if error.is_conflict() => println!("conflict"),
                    Err(error) => println!("{error}"),
                }
            }
        };
        join_all((0..20).map(caller)).await;
    });
}
