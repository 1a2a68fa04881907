use lock_runtime::{LockError, distributed_lock};

struct TiedTransaction;

impl TiedTransaction {
    async fn commit(self) -> Result<(), LockError> {
        Ok(())
    }
}

#[distributed_lock(key = "refund:<id>", once = "24h")]
async fn refund(id: u64) -> Result<(), LockError> {
    println!("refunding {id}");
    TiedTransaction.commit().await
}

fn main() {}
