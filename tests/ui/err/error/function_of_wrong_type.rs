use lock_runtime::distributed_lock;

#[distributed_lock(key = "order:<id>", error = refuse)]
async fn ship(id: u64) -> Result<u64, String> {
    Ok(id)
}

fn refuse(error: lock_runtime::LockError) -> std::io::Error {
    std::io::Error::other(error)
}

fn main() {
    let _ = ship(1);
}
