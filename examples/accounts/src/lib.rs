//! Books each payment once, however often a client repeats it. The same function is served by three
//! frameworks.

pub mod with_actix;
pub mod with_axum;
pub mod with_tonic;

use std::time::Duration;

use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{LockError, LockManager, distributed_lock};
use sqlx::{PgConnection, PgPool};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

#[derive(Debug, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
pub struct Receipt {
    pub number: i64,
    #[serde(skip)] // so it is false in a replay
    pub is_new: bool,
}

/// Returns the idempotency key for this header, or `None` if it is invalid. A request without the
/// header is never a repeat.
pub fn idempotency_key(header: Option<&[u8]>) -> Option<String> {
    match header {
        None => Some(uuid::Uuid::new_v4().to_string()),
        Some([]) => None, // all such requests would share a result
        Some(key) => String::from_utf8(key.to_vec()).ok(),
    }
}

/// `id` is the client's idempotency key.
#[distributed_lock(
    key = "payment:<customer>:<id>",
    on_conflict = "retry",
    once = "24h",
    fingerprint = cents,
)]
pub async fn pay(pool: &PgPool, customer: i64, id: &str, cents: i64) -> Result<Receipt, Error> {
    let mut tx = TiedTransaction::begin(pool).await?;
    let number = book(&mut tx, customer, cents).await?;
    Ok(tx.commit_with(Receipt { number, is_new: true }).await?)
}

pub async fn book(db: &mut PgConnection, customer: i64, cents: i64) -> sqlx::Result<i64> {
    let insert = sqlx::query_scalar("INSERT INTO bookings (customer, cents) VALUES ($1, $2) RETURNING receipt");
    insert.bind(customer).bind(cents).fetch_one(db).await
}

pub const BOOKINGS: &str =
    "CREATE TABLE IF NOT EXISTS bookings (receipt bigserial PRIMARY KEY, customer bigint, cents bigint)";

/// Waits for SIGTERM, and then for the locked functions that are still running.
pub async fn shutdown(locks: LockManager) {
    match signal(SignalKind::terminate()) {
        Ok(mut sigterm) => drop(sigterm.recv().await),
        Err(error) => tracing::error!(%error, "cannot listen for SIGTERM"),
    }
    // Give the load balancer time to stop sending requests.
    tokio::time::sleep(Duration::from_secs(2)).await;
    locks.shutdown(Duration::from_secs(20)).await;
}
