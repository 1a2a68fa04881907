use lock_runtime::{LockError, distributed_lock};

struct Orders {
    tenant: u64,
}

impl Orders {
    #[distributed_lock(key = "order:<self.tenant>:<id>", on_conflict = "queue")]
    async fn ship(self: &Orders, id: u64) -> Result<(), LockError> {
        let _ = id;
        Ok(())
    }
}

fn main() {}
