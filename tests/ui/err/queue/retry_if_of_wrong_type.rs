use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "order:<id>", on_conflict = "queue", retry_if = str::is_empty)]
async fn ship(id: u64) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
