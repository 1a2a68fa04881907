use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "prices", on_conflict = "run", wait = "1s")]
async fn fill() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
