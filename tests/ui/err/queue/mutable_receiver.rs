use lock_runtime::{LockError, distributed_lock};

struct Orders {
    tenant: u64,
}

impl Orders {
    #[distributed_lock(key = "order:<id>", on_conflict = "queue")]
    async fn ship(&mut self, id: u64) -> Result<(), LockError> {
        let _ = id;
        Ok(())
    }
}

fn main() {}
