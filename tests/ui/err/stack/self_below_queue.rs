use lock_runtime::{LockError, distributed_lock};

struct Orders {
    tenant: u64,
}

impl Orders {
    #[distributed_lock(key = "order:<id>", on_conflict = "queue")]
    #[distributed_lock(key = "tenant:<self.tenant>", on_conflict = "retry")]
    async fn ship(self: &Orders, id: u64) -> Result<(), LockError> {
        let _ = id;
        Ok(())
    }
}

fn main() {}
