//! A lease that is lost while the body runs: the body stops, and the compensation cleans up.

use std::time::Duration;

use lock_examples::Replica;
use lock_runtime::{LockError, LostReason, distributed_lock, key};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::{Failure, check};

const ORDER: u64 = 43;

/// Much longer than the example runs, so the body never finishes.
const CARRIER: Duration = Duration::from_secs(600);

#[distributed_lock(
    key = "order:<order>", ttl = "30s", renew = "300ms",
    compensate = put_back(replica, order, reason), manager = replica.locks,
)]
async fn ship(replica: &Replica, order: u64, at_work: &Notify) -> Result<&'static str, LockError> {
    replica.says(format_args!(
        "has the lock, takes the goods of order {order} from the shelf, waits for the carrier"
    ));
    at_work.notify_one();
    sleep(CARRIER).await;
    Ok("shipped")
}

/// Runs without the lock, after the body was dropped. Its result becomes the result of `ship`.
async fn put_back(replica: &Replica, order: u64, reason: LostReason) -> Result<&'static str, LockError> {
    replica.says(format_args!(
        "lost the lease ({reason}): puts the goods of order {order} back"
    ));
    Ok("put back")
}

/// The holder detects the loss at its next renewal, which here is at most 300 ms later.
pub(crate) async fn compensated([a, b, _]: &[Replica; 3]) -> Result<(), Failure> {
    println!("\n5. A lease is lost while the body runs: the body is stopped, `compensate` cleans up.");
    let at_work = Notify::new();
    let operator = async {
        at_work.notified().await;
        let key = key!("order:<ORDER>");
        if let Some(holder) = b.locks.inspect(key.as_str()).await? {
            b.says(format_args!(
                "sees that {} holds {key}, and takes the lock away by force",
                holder.owner()
            ));
        }
        b.locks.force_release(key.as_str()).await
    };
    let (outcome, taken) = tokio::try_join!(ship(a, ORDER, &at_work), operator)?;
    a.says(format_args!("returned Ok({outcome:?})"));
    check(taken, "the lock was there to be taken away")?;
    check(
        outcome == "put back",
        "the compensation's answer is the function's answer",
    )
}
