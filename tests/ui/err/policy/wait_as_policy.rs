use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "order", on_conflict = "wait", wait = "5s")]
async fn ship() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
