//! Customer emails. An email must be sent even though nobody waits for it, so it is enqueued as a
//! job if it cannot be sent immediately.

use std::time::Duration;

use lock_runtime::distributed_lock;

use crate::{Shop, ShopError};

/// How long the provider takes to send an email.
const SENDING: Duration = Duration::from_millis(50);

/// Tells the customer what happened to an order. The provider accepts one email at a time across
/// all replicas. If the lock is held, the call enqueues a job, and a worker sends the queued emails
/// in order.
///
/// # Errors
/// Returns an error if the lock or the job queue fails.
#[distributed_lock(key = "mail", ttl = "10s", on_conflict = "queue", manager = shop)]
pub async fn tell_customer(#[state] shop: &Shop, order: u64, news: String) -> Result<(), ShopError> {
    send(order, &news).await;
    Ok(())
}

/// Simulates the email provider.
pub async fn send(order: u64, text: &str) {
    tokio::time::sleep(SENDING).await;
    println!("mail for order {order}: {text}");
}
