//! errors: 2

use lock_runtime::{LockError, distributed_lock, distributed_lock as locked};

#[distributed_lock(key = "a")]
#[tracing::instrument]
#[distributed_lock(key = "b")]
async fn other_attribute_between() -> Result<(), LockError> {
    Ok(())
}

#[locked(key = "a")]
#[locked(key = "b")]
async fn renamed() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
