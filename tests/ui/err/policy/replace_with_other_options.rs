//! errors: 8
use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = ["a", "b"], on_conflict = "replace")]
async fn list() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = ["a", "b"], on_conflict = "replace")]
async fn keys() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", on_conflict = "replace", once = "1h")]
async fn once() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", on_conflict = "replace", shared)]
async fn shared() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", on_conflict = "replace", permits = 2)]
async fn permits() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", on_conflict = "replace", hold_at_least = "1s")]
async fn held() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", on_conflict = "replace", on_timeout = "run")]
async fn late() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", on_conflict = "replace", on_unavailable = "run")]
async fn optional() -> Result<(), LockError> {
    Ok(())
}

fn main() {
    let _ = (list(), keys(), once(), shared(), permits(), held(), late(), optional());
}
