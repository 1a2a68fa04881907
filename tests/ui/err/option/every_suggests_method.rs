use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "sweep", every = "1m")]
async fn ship() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
