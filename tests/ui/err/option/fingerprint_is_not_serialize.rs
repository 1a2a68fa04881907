use lock_runtime::{LockError, distributed_lock};

struct Request;

#[distributed_lock(key = "payment", once = "24h", fingerprint = request)]
async fn pay(request: Request) -> Result<(), LockError> {
    Ok(())
}

fn main() {}
