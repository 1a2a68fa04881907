//! errors: 5

use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "prices", on_unavailable = "continue")]
async fn unknown_value() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "prices", fail_open)]
async fn name_from_other_library() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "payment", once = "24h", on_unavailable = "run")]
async fn with_once() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "index", on_conflict = "queue", on_unavailable = "run")]
async fn with_queue() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "index", on_conflict = "queue")]
#[distributed_lock(key = "limit", on_conflict = "retry", permits = 2, on_unavailable = "run")]
async fn below_queue() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
