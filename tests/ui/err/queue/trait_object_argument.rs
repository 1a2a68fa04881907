use lock_runtime::{LockError, distributed_lock};

#[distributed_lock(key = "order:<id>", on_conflict = "queue")]
async fn ship(id: u64, note: &dyn std::fmt::Debug) -> Result<(), LockError> {
    let _ = (id, note);
    Ok(())
}

fn main() {}
