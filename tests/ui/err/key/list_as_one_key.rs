use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = _orders)]
async fn ship(_orders: Vec<String>) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
