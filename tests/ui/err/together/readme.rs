//! errors: 2

use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "order:{id}")]
async fn ship(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "order:<id>", on_conflict = "fail", wait = "5s")]
async fn cancel(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

fn main() {}
