use lock_runtime::distributed_lock;

#[distributed_lock(key = "order:<id>", error = |error| error.to_string())]
async fn ship(id: u64) -> u64 {
    id
}

fn main() {
    let _ = ship(1);
}
