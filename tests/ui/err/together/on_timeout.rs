//! errors: 9

use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "prices", on_conflict = "retry", on_timeout = "continue")]
async fn unknown_value() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "prices", on_timeout = "run")]
async fn without_policy() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "prices", on_conflict = "skip", on_timeout = "fail")]
async fn with_skip() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "index", on_conflict = "queue", on_timeout = "run")]
async fn with_queue() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "prices", on_conflict = "retry", wait = "forever", on_timeout = "skip")]
async fn without_end() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "payment", on_conflict = "retry", once = "24h", on_timeout = "run")]
async fn with_once() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "payment", once = "24h")]
#[distributed_lock(key = "account", on_conflict = "retry", on_timeout = "skip")]
async fn skips_below_once() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "index", on_conflict = "queue")]
#[distributed_lock(key = "limit", on_conflict = "retry", on_timeout = "skip")]
async fn skips_below_queue() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "index", on_conflict = "queue")]
#[distributed_lock(key = "limit", on_conflict = "retry", on_timeout = "run")]
async fn runs_below_queue() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
