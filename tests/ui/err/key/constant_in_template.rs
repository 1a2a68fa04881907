use lock_runtime::{LockError, distributed_lock};

pub const SHOP: &str = "berlin";

#[distributed_lock(key = "<SHOP>:<id>")]
async fn ship(id: u64) -> Result<(), LockError> {
    let _ = id;
    Ok(())
}

fn main() {
    let _ = ship(1);
}
