//! The annotated functions that the job tests call.

use std::time::Duration;

use lock_runtime::jobs::{JobId, Outcome, Queued};
use lock_runtime::{LockError, LockManager, LostReason, distributed_lock};
use serde::{Deserialize, Serialize, Serializer};

use crate::support::{Action, Shop, ShopError, fail};

/// Defines functions that differ only in their options.
macro_rules! functions {
    ($($name:ident: $key:literal ($($option:tt)*);)*) => {$(
        #[distributed_lock(key = $key, on_conflict = "queue", manager = shop, $($option)*)]
        pub(crate) async fn $name(
            #[state] shop: &Shop,
            order: u64,
            name: String,
            action: Action,
        ) -> Result<Outcome<u64>, ShopError> {
            shop.perform(order, &name, &action).await.map(Outcome::Done)
        }
    )*};
}

functions! {
    // With a delay of an hour, a job is not retried during a test. With a ttl of its own, its lock
    // survives a stall of the machine, however short the worker's `job_ttl` is.
    ship: "order:<order>" (ttl = "30s", retry_delay = "1h");
    ship_one_attempt: "order:<order>" (ttl = "30s", retry_delay = "1h", attempts = 1);
    ship_short_delay: "order:<order>" (ttl = "30s", retry_delay = "200ms", attempts = 3);
    ship_many_attempts: "order:<order>" (ttl = "30s", retry_delay = "100ms", attempts = 1000);
    ship_seven_attempts: "order:<order>" (retry_delay = "1s", attempts = 7);
    ship_no_retry: "order:<order>" (retry_delay = "1ms", attempts = 3, retry_if = |error| !matches!(error, ShopError::Refused(text) if text == "no stock"));
    ship_with_pause: "order:<order>" (hold_at_least = "1s");
    rebuild: "order:<order>" (coalesce, retry_delay = "1h", attempts = 1);
    rebuild_with_retries: "order:<order>" (coalesce, retry_delay = "1h");
    // `max_hold` makes this function lose its lease after one second.
    ship_short_hold: "brief:<order>" (ttl = "1s", max_hold = "1s", retry_delay = "100ms", attempts = 3);
}

/// The state of [`bill`]. A worker with only this state simulates an older application version.
#[derive(Clone)]
pub(crate) struct Ledger(pub(crate) Shop);

impl AsRef<LockManager> for Ledger {
    fn as_ref(&self) -> &LockManager {
        self.0.as_ref()
    }
}

#[distributed_lock(key = "bill:<order>", on_conflict = "queue", retry_delay = "1h", manager = ledger)]
pub(crate) async fn bill(#[state] ledger: &Ledger, order: u64) -> Result<Outcome<u64>, ShopError> {
    ledger
        .0
        .perform(order, "bill", &Action::Succeed)
        .await
        .map(Outcome::Done)
}

/// Uses the default delay and attempts.
#[distributed_lock(key = "order:<order>", on_conflict = "queue", manager = shop)]
pub(crate) async fn ship_by_default(#[state] shop: &Shop, order: u64) -> Result<(), ShopError> {
    shop.perform(order, "by default", &Action::Succeed).await.map(drop)
}

/// Always fails, with the default delay and attempts.
#[distributed_lock(key = "order:<order>", on_conflict = "queue", manager = shop)]
pub(crate) async fn fail_by_default(#[state] shop: &Shop, order: u64) -> Result<(), ShopError> {
    let action = fail();
    shop.perform(order, "by default", &action).await.map(drop)
}

/// Has a single attempt and a short delay, so its job becomes due while the lock is still held.
#[distributed_lock(key = "order:<order>", on_conflict = "queue", retry_delay = "20ms", attempts = 1, manager = shop)]
pub(crate) async fn ship_one_early_attempt(#[state] shop: &Shop, order: u64) -> Result<Outcome<u64>, ShopError> {
    shop.perform(order, "once", &Action::Succeed).await.map(Outcome::Done)
}

/// Acquires a second lock, and fails if that lock is held.
#[distributed_lock(key = "order:<order>", on_conflict = "queue", retry_delay = "200ms", manager = shop)]
pub(crate) async fn ship_from_stock(#[state] shop: &Shop, order: u64) -> Result<Outcome<u64>, ShopError> {
    let stock = shop
        .as_ref()
        .lock("stock")
        .wait(Duration::from_millis(10))
        .acquire()
        .await?;
    let shipped = shop.perform(order, "from stock", &Action::Succeed).await;
    stock.release().await?;
    shipped.map(Outcome::Done)
}

/// A custom return type that can represent an enqueued job.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Receipt {
    Shipped,
    Later(JobId),
}

impl Queued for Receipt {
    fn queued(job_id: JobId) -> Receipt {
        Receipt::Later(job_id)
    }
}

#[distributed_lock(key = "order:<order>", on_conflict = "queue", retry_delay = "1h", manager = shop)]
pub(crate) async fn ship_with_receipt(#[state] shop: &Shop, order: u64) -> Result<Receipt, LockError> {
    let _ = shop.perform(order, "with receipt", &Action::Succeed).await;
    Ok(Receipt::Shipped)
}

/// Always loses its lease. `accepted` decides whether the compensation succeeds.
#[distributed_lock(
    key = "brief:<order>",
    ttl = "1s",
    max_hold = "1s",
    on_conflict = "queue",
    retry_delay = "100ms",
    attempts = 3,
    compensate = compensate(accepted, &reason),
    manager = shop
)]
pub(crate) async fn ship_compensated(
    #[state] shop: &Shop,
    order: u64,
    name: String,
    accepted: bool,
) -> Result<Outcome<u64>, ShopError> {
    shop.perform(order, &name, &Action::Hang).await.map(Outcome::Done)
}

async fn compensate(accepted: bool, reason: &LostReason) -> Result<Outcome<u64>, ShopError> {
    if accepted {
        Ok(Outcome::Done(0))
    } else {
        Err(ShopError::Refused(format!("the compensation failed: {reason}")))
    }
}

/// An argument that does not serialize.
#[derive(Debug, Deserialize)]
pub(crate) struct Unserializable;

impl Serialize for Unserializable {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(serde::ser::Error::custom("cannot serialize"))
    }
}

#[distributed_lock(key = "order:<order>", on_conflict = "queue", retry_delay = "1h", manager = shop)]
pub(crate) async fn ship_unserializable(
    #[state] shop: &Shop,
    order: u64,
    wish: Unserializable,
) -> Result<Outcome<u64>, ShopError> {
    let name = format!("{wish:?}");
    shop.perform(order, &name, &Action::Succeed).await.map(Outcome::Done)
}

/// Has a default, an alias and former paths, so it can run the jobs of older versions.
#[distributed_lock(
    key = "order:<order>",
    on_conflict = "queue",
    retry_delay = "1h",
    formerly = ["shop::old::ship_parcels", "shop::send"],
    manager = shop
)]
pub(crate) async fn ship_parcels(
    #[state] shop: &Shop,
    order: u64,
    #[serde(default)] parcels: u32,
    #[serde(alias = "destination")] address: String,
    note: Option<String>,
) -> Result<Outcome<u64>, ShopError> {
    let name = format!("{parcels} parcels to {address}{}", note.unwrap_or_default());
    shop.perform(order, &name, &Action::Succeed).await.map(Outcome::Done)
}

/// Emits an event from its body.
#[distributed_lock(key = "traced:<name>", on_conflict = "queue", retry_delay = "1h", attempts = 1, manager = shop)]
pub(crate) async fn ship_traced(#[state] shop: &Shop, name: String, action: Action) -> Result<Outcome<u64>, ShopError> {
    tracing::info!(name, "the body runs");
    shop.perform(0, &name, &action).await.map(Outcome::Done)
}

/// Takes an argument that may be NaN, which JSON cannot represent.
#[distributed_lock(key = "order:<order>", on_conflict = "queue", retry_delay = "1h", manager = shop)]
pub(crate) async fn ship_weight(#[state] shop: &Shop, order: u64, weight: f64) -> Result<Outcome<u64>, ShopError> {
    let name = format!("{weight} kg");
    shop.perform(order, &name, &Action::Succeed).await.map(Outcome::Done)
}

/// Reenters the lock that [`ship_around`] holds.
#[distributed_lock(key = "order:<order>", reentrant, on_conflict = "queue", retry_delay = "1h", manager = shop)]
pub(crate) async fn ship_inside(#[state] shop: &Shop, order: u64) -> Result<Outcome<u64>, ShopError> {
    shop.perform(order, "inside", &Action::Succeed).await.map(Outcome::Done)
}

#[distributed_lock(key = "order:<order>", reentrant, on_conflict = "queue", retry_delay = "1h", manager = shop)]
pub(crate) async fn ship_around(#[state] shop: &Shop, order: u64) -> Result<Outcome<u64>, ShopError> {
    ship_inside(shop, order).await
}
