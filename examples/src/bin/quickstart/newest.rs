//! A newer call replaces an older one, whose work has become useless.

use lock_examples::Replica;
use lock_runtime::{LockError, distributed_lock};
use tokio::sync::Notify;

use crate::{Failure, check};

const ORDER: u64 = 45;

#[distributed_lock(key = "order:<order>", on_conflict = "replace", manager = replica.locks)]
async fn plan_route(replica: &Replica, order: u64, town: &str, planning: impl Future) -> Result<(), LockError> {
    replica.says(format_args!("has the lock, plans the route of order {order} to {town}"));
    planning.await;
    replica.says(format_args!("has planned the route to {town}"));
    Ok(())
}

/// The customer changes the address while the first route is being planned.
pub(crate) async fn replace([a, b, _]: &[Replica; 3]) -> Result<(), Failure> {
    println!("\n4. on_conflict = \"replace\": who comes second stops the first, and then takes its place.");
    let at_work = Notify::new();
    let older = async {
        let endless = async {
            at_work.notify_one();
            std::future::pending::<()>().await;
        };
        let planned = plan_route(a, ORDER, "Bonn", endless).await;
        planned.inspect_err(|error| a.says(format_args!("stops: {error}")))
    };
    let newer = async {
        at_work.notified().await;
        plan_route(b, ORDER, "Kiel", async {}).await
    };
    let (older, newer) = tokio::join!(older, newer);
    newer?;
    check(
        older.is_err_and(|error| error.is_replaced()),
        "the older call was replaced",
    )
}
