//! errors: 10

use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "a")]
#[distributed_lock(key = "b", compensate = same_key())]
async fn lower_compensate() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a")]
#[distributed_lock(key = "b", on_lost = "continue")]
async fn different_on_lost() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a")]
#[distributed_lock(key = "b", on_conflict = "queue")]
async fn lower_queue() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", on_conflict = "queue")]
#[distributed_lock(key = "b")]
async fn fail_below_queue() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", once = "1h")]
#[distributed_lock(key = "b", on_conflict = "skip")]
async fn skip_below_once() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", once = "1h")]
#[distributed_lock(key = "b", once = "1h")]
async fn two_once() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", error = From::from)]
#[distributed_lock(key = "b", error = Into::into)]
async fn two_errors() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a")]
#[distributed_lock(key = "a", ttl = "5s")]
async fn same_key() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", on_conflict = "queue")]
#[distributed_lock(key = "b", on_conflict = "retry", once = "1h")]
async fn once_below_queue() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "a", on_conflict = "queue")]
#[distributed_lock(key = "a", on_conflict = "retry", permits = 2)]
async fn permits_on_the_key_of_the_queue() -> Result<(), LockError> {
    Ok(())
}

fn main() {}
