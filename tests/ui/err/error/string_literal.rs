use lock_runtime::distributed_lock;

#[distributed_lock(key = "order:<id>", error = "locked")]
async fn ship(id: u64) -> Result<u64, String> {
    Ok(id)
}

fn main() {
    let _ = ship(1);
}
