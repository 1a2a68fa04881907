//! errors: 22

use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = [])]
async fn no_key() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = [account:<from>, account:<to>])]
async fn no_quotes(from: u64, to: u64) -> Result<(), LockError> {
    let _ = (from, to);
    Ok(())
}

#[distributed_lock(key = ["account:<from>", "account:<too>", "account:<from>", "account:{to}", 7])]
async fn wrong_keys(from: u64, to: u64) -> Result<(), LockError> {
    let _ = (from, to);
    Ok(())
}

#[distributed_lock(key = "bank", shared = "yes", permits = 0, once = "0s")]
async fn wrong_values() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "bank", permits = "4", once)]
async fn other_wrong_values() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "bank", permits = -branches)]
async fn negative_permits(branches: u32) -> Result<(), LockError> {
    let _ = branches;
    Ok(())
}

#[distributed_lock(permits = 4, key = "bank", shared)]
async fn shared_with_permits() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(once = "24h", key = ["account:<from>", "account:<to>"])]
async fn once_for_several_keys(from: u64, to: u64) -> Result<(), LockError> {
    let _ = (from, to);
    Ok(())
}

#[distributed_lock(key = "bank", on_conflict = "queue", once = "24h")]
async fn once_and_stored() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "bank", once = "24h", shared)]
async fn once_and_shared() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "bank", once = "24h", permits = 4)]
async fn once_with_permits() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "bank", once = "24h", reentrant)]
async fn once_and_reentrant() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = ["account:<from>", "account:<to>"], on_conflict = "queue")]
async fn stored_for_several_keys(from: u64, to: u64) -> Result<(), LockError> {
    let _ = (from, to);
    Ok(())
}

#[distributed_lock(key = "bank", shared, on_conflict = "queue")]
async fn stored_and_shared() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "bank", on_conflict = "queue", permits = 4)]
async fn stored_with_permits() -> Result<(), LockError> {
    Ok(())
}

fn main() {}

#[distributed_lock(key = "payment:<id>", fingerprint = id)]
async fn fingerprint_without_once(id: &str) -> Result<(), LockError> {
    let _ = id;
    Ok(())
}
