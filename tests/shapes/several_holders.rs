//! `shared`: calls that hold one lock at the same time.

use crate::run;
use lock_runtime::{LockError, distributed_lock};
use tokio::sync::Barrier;

#[distributed_lock(key = "page:<id>", shared)]
async fn read(id: u32, together: &Barrier) -> Result<(), LockError> {
    together.wait().await;
    // The lock stays held until the writer has tried to acquire it.
    together.wait().await;
    Ok(())
}

#[distributed_lock(key = "page:<id>")]
async fn write(id: u32) -> Result<(), LockError> {
    Ok(())
}

#[test]
fn shared_calls_overlap_and_exclude_writer() {
    run(async {
        let together = Barrier::new(4);
        let refused = async {
            together.wait().await;
            let refused = write(1).await;
            together.wait().await;
            refused
        };
        let (first, second, third, refused) =
            tokio::join!(read(1, &together), read(1, &together), read(1, &together), refused);
        first.and(second).and(third).unwrap();
        assert!(refused.unwrap_err().is_conflict());
        write(1).await.unwrap();
    });
}
