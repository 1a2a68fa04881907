//! The first program of `guide::protecting_data`. A `tidy` test checks that the guide matches it.

use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{LockManager, distributed_lock};
use sqlx::PgPool;

type Error = Box<dyn std::error::Error + Send + Sync>;

const TABLE: &str = "CREATE TABLE IF NOT EXISTS bookings (receipt bigserial, customer bigint, cents bigint)";

/// Returns the number of the receipt. `id` is the client's idempotency key.
#[distributed_lock(
    key = "payment:<customer>:<id>",
    ttl = "5s",
    on_conflict = "retry",
    once = "24h",
    fingerprint = cents,
)]
async fn pay(pool: &PgPool, customer: i64, id: &str, cents: i64) -> Result<i64, Error> {
    let mut tx = TiedTransaction::begin(pool).await?;
    let book = sqlx::query_scalar("INSERT INTO bookings (customer, cents) VALUES ($1, $2) RETURNING receipt");
    let receipt: i64 = book.bind(customer).bind(cents).fetch_one(&mut *tx).await?;
    Ok(tx.commit_with(receipt).await?)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    sqlx::query(TABLE).execute(&pool).await?;
    LockManager::builder().sqlx_pool(&pool).connect().await?.install()?;
    println!("receipt {}", pay(&pool, 1, "7f3a", 500).await?);
    Ok(())
}

#[sqlx::test(migrations = false)]
async fn repeated_payment_is_booked_once(pool: PgPool) -> Result<(), Error> {
    sqlx::query(TABLE).execute(&pool).await?;
    let _guard = LockManager::builder().sqlx_pool(&pool).connect().await?.set_default();
    let (first, repeat) = tokio::try_join!(pay(&pool, 1, "a", 500), pay(&pool, 1, "a", 500))?;
    assert_eq!(first, repeat);
    assert_eq!(sqlx::query("SELECT FROM bookings").fetch_all(&pool).await?.len(), 1);
    Ok(())
}
