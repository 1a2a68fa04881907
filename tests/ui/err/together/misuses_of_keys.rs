//! errors: 7

use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(keys = "order:<_id>")]
async fn a_template(_id: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = ["account:<_from>", "bank"])]
async fn a_list_of_templates(_from: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = [])]
async fn always_empty() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "bank", keys = _names)]
async fn with_key(_names: Vec<String>) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = _names, once = "24h")]
async fn with_once(_names: Vec<String>) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = _names, on_conflict = "queue")]
async fn with_queue(_names: Vec<String>) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "bank", permits = _limit, on_conflict = "queue")]
async fn permits_with_queue(_limit: u32) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
