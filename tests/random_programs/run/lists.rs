//! Lists of jobs, each with a key of its own.

use lock_runtime::{LockError, distributed_lock};

use super::replica::Replica;
use crate::history::List;

/// Two of these jobs make a batch.
const JOB_BYTES: usize = 200_000;

#[distributed_lock(key = "list:<list>", on_conflict = "queue", manager = replica.own)]
async fn item(#[state] replica: &Replica, list: usize, index: usize, _padding: String) -> Result<(), LockError> {
    replica.history().lists[list].runs.push(index);
    Ok(())
}

/// Returns true if the whole list was stored.
pub(super) async fn enqueue(replica: &Replica, jobs: usize) -> bool {
    let list = replica.history().lists.len();
    replica.history().lists.push(List::default());
    let calls = (0..jobs).map(|index| item(replica, list, index, "x".repeat(JOB_BYTES)));
    let result = replica.own.queue().enqueue_all(calls).await;
    replica.history().list_returns(list, replica.index, &result);
    result.is_ok()
}
