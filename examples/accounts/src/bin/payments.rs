//! A service that books each payment once, no matter how often clients disconnect and retry.
//!
//! `cargo xtask payments` runs three replicas of it, and kills them.

use std::env;
use std::error::Error;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use lock_runtime::postgres::Tie;
use lock_runtime::{LockError, LockManager, ShieldLayer, distributed_lock};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgConnection, PgPool};

#[derive(Debug, thiserror::Error)]
enum PaymentError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

#[derive(Clone)]
struct Bank {
    pool: PgPool,
    /// Whether the locks are in the same database as the bookings. With locks on Redis, a payment
    /// is booked twice if a replica is killed after its commit.
    is_tied: bool,
    /// How long the locks of a killed replica stay held.
    ttl: Duration,
}

/// Returns the receipt number. `id` is the client's idempotency key.
#[distributed_lock(key = "payment:<id>", ttl = bank.ttl, on_conflict = "retry", once = "24h", fingerprint = cents.to_be_bytes())]
async fn pay(bank: &Bank, id: i64, cents: i64) -> Result<i64, PaymentError> {
    let mut tx = bank.pool.begin().await?;
    if bank.is_tied {
        run_tie(&mut tx, Tie::current()?).await?;
    }
    let book = sqlx::query_scalar("INSERT INTO bookings (payment, cents) VALUES ($1, $2) RETURNING receipt");
    let receipt: i64 = book.bind(id).bind(cents).fetch_one(&mut *tx).await?;
    if bank.is_tied {
        run_tie(&mut tx, Tie::current()?.with_result(&receipt)?).await?;
    }
    tx.commit().await?;
    // Simulates sending an email to the customer.
    tokio::time::sleep(Duration::from_millis(50)).await;
    Ok(receipt)
}

async fn run_tie(tx: &mut PgConnection, tie: Tie) -> Result<(), sqlx::Error> {
    sqlx::query(Tie::SQL)
        .bind(tie.locks())
        .bind(tie.fence())
        .execute(tx)
        .await?;
    Ok(())
}

async fn post_payment(State(bank): State<Bank>, Path((id, cents)): Path<(i64, i64)>) -> (StatusCode, String) {
    match pay(&bank, id, cents).await {
        Ok(receipt) => (StatusCode::OK, receipt.to_string()),
        Err(error @ PaymentError::Lock(LockError::ResultMismatch { .. })) => {
            (StatusCode::UNPROCESSABLE_ENTITY, error.to_string())
        }
        // The client retries the same request.
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

#[distributed_lock(key = "migration", ttl = "3s", on_conflict = "retry")]
async fn migrate(pool: &PgPool) -> Result<(), PaymentError> {
    let script = "CREATE TABLE IF NOT EXISTS bookings (receipt bigserial PRIMARY KEY, payment bigint NOT NULL, cents bigint NOT NULL)";
    sqlx::raw_sql(script).execute(pool).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL to postgres://user:password@host/database")?;
    let lock_url = env::var("LOCK_URL").unwrap_or_else(|_| url.clone());
    // For comparison: without the layer and the ties, payments are booked twice.
    let is_protected = env::var_os("UNPROTECTED").is_none();
    LockManager::connect(&lock_url).await?.install()?;
    let is_tied = is_protected && lock_url == url;
    let bank = Bank {
        pool: PgPoolOptions::new().max_connections(20).connect(&url).await?,
        is_tied,
        // Without a tie, a lost lease causes a duplicate booking.
        ttl: Duration::from_secs(if is_tied { 3 } else { 30 }),
    };
    migrate(&bank.pool).await?;
    let mut routes = Router::new().route("/payments/{id}/{cents}", post(post_payment));
    if is_protected {
        routes = routes.layer(ShieldLayer::new());
    }
    let port: u16 = env::var("PORT").map_or(Ok(3002), |port| port.parse())?;
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await?;
    println!("listening on {}", listener.local_addr()?);
    Ok(axum::serve(listener, routes.with_state(bank)).await?)
}
