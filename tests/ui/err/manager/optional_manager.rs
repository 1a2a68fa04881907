use lock_runtime::{LockError, LockManager, distributed_lock};

struct Shop {
    locks: Option<LockManager>,
}

impl Shop {
    #[distributed_lock(key = "order", manager = self.locks)]
    async fn ship(&self) -> Result<(), LockError> {
        Ok(())
    }
}

fn main() {}
