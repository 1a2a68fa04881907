use lock_runtime::{LockError, distributed_lock};

struct Orders<S>(S);

impl<S> Orders<S> {
    #[distributed_lock(key = "order:<id>", on_conflict = "queue")]
    async fn ship(self: &Orders<S>, id: u64) -> Result<(), LockError> {
        println!("{id}");
        Ok(())
    }
}

fn main() {}
