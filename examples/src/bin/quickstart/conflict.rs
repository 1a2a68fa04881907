//! Three policies for a lock that another caller holds.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lock_examples::Replica;
use lock_runtime::{LockError, distributed_lock};
use tokio::sync::Barrier;
use tokio::time::sleep;

use crate::{Failure, check};

const ORDER: u64 = 42;
const PACKING: Duration = Duration::from_millis(20);

/// The number of bodies that are running. The lock ensures that it never exceeds one.
static PACKING_NOW: AtomicU32 = AtomicU32::new(0);

#[distributed_lock(key = "order:<order>", ttl = "30s", manager = replica.locks)]
async fn ship_or_fail(replica: &Replica, order: u64, all_tried: &Barrier) -> Result<(), LockError> {
    pack(replica, order, all_tried.wait()).await;
    Ok(())
}

#[distributed_lock(key = "order:<order>", ttl = "30s", on_conflict = "retry", wait = "10s", manager = replica.locks)]
async fn ship_in_turn(replica: &Replica, order: u64) -> Result<(), LockError> {
    pack(replica, order, sleep(PACKING)).await;
    Ok(())
}

/// Returns an `Option`, because a skipped call returns `None`.
#[distributed_lock(key = "order:<order>", ttl = "30s", on_conflict = "skip", manager = replica.locks)]
async fn ship_if_free(replica: &Replica, order: u64, all_tried: &Barrier) -> Result<Option<&'static str>, LockError> {
    pack(replica, order, all_tried.wait()).await;
    Ok(Some("parcel"))
}

async fn pack(replica: &Replica, order: u64, work: impl Future) {
    let others = PACKING_NOW.fetch_add(1, Ordering::SeqCst);
    replica.says(format_args!(
        "has the lock, packs order {order} (others that pack it now: {others})"
    ));
    work.await;
    if PACKING_NOW.fetch_sub(1, Ordering::SeqCst) == 1 {
        replica.says("is done, releases the lock");
    }
}

/// Demonstrates `on_conflict = "fail"`, the default.
pub(crate) async fn fail([a, b, c]: &[Replica; 3]) -> Result<(), Failure> {
    println!("1. on_conflict = \"fail\": the second caller gets an error immediately.");
    // The barrier makes the holder keep the lock until both other replicas have tried to get it.
    let all_tried = Barrier::new(3);
    let ship = async |replica: &Replica| {
        let result = ship_or_fail(replica, ORDER, &all_tried).await;
        if let Err(error) = &result {
            replica.says(format_args!("gets an error: {error}"));
            all_tried.wait().await;
        }
        result
    };
    let calls = tokio::join!(ship(a), ship(b), ship(c));
    let calls = [calls.0, calls.1, calls.2];
    check(
        calls.iter().filter(|call| call.is_ok()).count() == 1,
        "one replica shipped the order",
    )?;
    let refused = calls.iter().filter_map(|call| call.as_ref().err());
    check(
        refused.filter(|error| error.is_conflict()).count() == 2,
        "two replicas met a conflict",
    )
}

pub(crate) async fn retry([a, b, c]: &[Replica; 3]) -> Result<(), Failure> {
    println!("\n2. on_conflict = \"retry\": who comes second waits for its turn, here for at most 10 s.");
    tokio::try_join!(ship_in_turn(a, ORDER), ship_in_turn(b, ORDER), ship_in_turn(c, ORDER))?;
    check(
        PACKING_NOW.load(Ordering::SeqCst) == 0,
        "all three came to their end, one after the other",
    )
}

pub(crate) async fn skip([a, b, c]: &[Replica; 3]) -> Result<(), Failure> {
    println!("\n3. on_conflict = \"skip\": who comes second does nothing, and that is fine.");
    let all_tried = Barrier::new(3);
    let ship = async |replica: &Replica| {
        let parcel = ship_if_free(replica, ORDER, &all_tried).await?;
        replica.says(format_args!("returned {parcel:?}"));
        if parcel.is_none() {
            all_tried.wait().await;
        }
        Ok::<_, LockError>(parcel)
    };
    let parcels = tokio::try_join!(ship(a), ship(b), ship(c))?;
    let shipped = [parcels.0, parcels.1, parcels.2].iter().flatten().count();
    check(shipped == 1, "one replica shipped the order, the others skipped it")
}
