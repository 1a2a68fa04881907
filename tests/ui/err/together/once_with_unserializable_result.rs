//! errors: 2
use lock_runtime::{LockError, distributed_lock};
struct Report;

#[distributed_lock(key = "report:<day>", once = "24h")]
async fn report(day: u32) -> Result<Report, LockError> {
    let _ = day;
    Ok(Report)
}

#[distributed_lock(key = "rows", once = "24h")]
async fn rows() -> u64 {
    1
}

fn main() {
    let _ = (report(1), rows());
}
