use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "stock", on_conflict = "retry", on_timeout = "skip")]
async fn count() -> Result<u64, LockError> {
    Ok(7)
}

fn main() {}
