use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "model", permits = 4)]
#[distributed_lock(key = "chat:<id>", on_conflict = "replace")]
async fn answer(id: u64) -> Result<(), LockError> {
    let _ = id;
    Ok(())
}

fn main() {
    let _ = answer(1);
}
