//! A service that transfers money. Its locks and its accounts are in one PostgreSQL database.

#[cfg(test)]
mod tests;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{LockError, LockManager, ShieldLayer, distributed_lock};
use sqlx::PgPool;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Debug, thiserror::Error)]
enum BankError {
    #[error("the account has too little money")]
    Overdrawn,
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

/// A tied transaction cannot commit after another caller has acquired the lock, so the body can
/// safely continue after a lost lease.
#[distributed_lock(key = ["account:<from>", "account:<to>"], ttl = "2s", on_conflict = "retry", on_lost = "continue")]
async fn transfer(pool: &PgPool, from: i64, to: i64, amount: i64) -> Result<(), BankError> {
    let mut tx = TiedTransaction::begin(pool).await?;
    let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = $1");
    let balance: i64 = read.bind(from).fetch_one(&mut *tx).await?;
    if balance < amount {
        return Err(BankError::Overdrawn);
    }
    check_for_fraud(from, balance).await;
    for (id, change) in [(from, -amount), (to, amount)] {
        let update = sqlx::query("UPDATE accounts SET balance = balance + $2 WHERE id = $1 RETURNING id");
        update.bind(id).bind(change).fetch_one(&mut *tx).await?;
    }
    tx.commit().await?;
    Ok(())
}

/// Simulates a request to another service.
async fn check_for_fraud(id: i64, balance: i64) {
    println!("account {id} has {balance}");
    tokio::time::sleep(Duration::from_secs(1)).await;
}

impl IntoResponse for BankError {
    fn into_response(self) -> Response {
        match self {
            Self::Overdrawn => (StatusCode::UNPROCESSABLE_ENTITY, format!("{self}\n")).into_response(),
            Self::Lock(error) => error.into_response(),
            Self::Database(sqlx::Error::RowNotFound) => StatusCode::NOT_FOUND.into_response(),
            Self::Database(error) => {
                eprintln!("{error}");
                StatusCode::INTERNAL_SERVER_ERROR.into_response()
            }
        }
    }
}

async fn post_transfer(
    State(pool): State<PgPool>,
    Path((from, to, amount)): Path<(i64, i64, u32)>,
) -> Result<&'static str, BankError> {
    transfer(&pool, from, to, amount.into()).await?;
    Ok("done\n")
}

#[distributed_lock(key = "migration", on_conflict = "retry")]
async fn migrate(pool: &PgPool) -> Result<(), BankError> {
    let script = "CREATE TABLE IF NOT EXISTS accounts (id bigint PRIMARY KEY, balance bigint NOT NULL);
                  CREATE TABLE IF NOT EXISTS totals (minute bigint PRIMARY KEY, total numeric);
                  INSERT INTO accounts VALUES (1, 100), (2, 100), (3, 100) ON CONFLICT DO NOTHING";
    sqlx::raw_sql(script).execute(pool).await?;
    Ok(())
}

/// The periodic job. It is idempotent, because a crash can repeat a run.
async fn record_total(pool: PgPool, tick: SystemTime) -> Result<(), sqlx::Error> {
    let minute = tick.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 60;
    let insert = sqlx::query("INSERT INTO totals SELECT $1, sum(balance) FROM accounts ON CONFLICT DO NOTHING");
    insert.bind(minute.cast_signed()).execute(&pool).await.map(drop)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url =
        std::env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL to postgres://user:password@host/database")?;
    let pool = PgPool::connect(&url).await?;
    let locks = LockManager::builder().sqlx_pool(&pool).connect().await?;
    locks.install()?;
    migrate(&pool).await?;

    let (minute, job_pool) = (Duration::from_secs(60), pool.clone());
    let totals = locks.schedule("totals").ttl(Duration::from_secs(10));
    let totals = tokio::spawn(totals.every(minute, move |tick| record_total(job_pool.clone(), tick)));

    let leadership = locks.election("leader").ttl(Duration::from_secs(10)).campaign()?;
    let observer = leadership.clone();
    let role = async move || if observer.is_leader() { "leader\n" } else { "standby\n" };

    let port: u16 = std::env::var("PORT").map_or(Ok(3001), |port| port.parse())?;
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await?;
    println!("listening on {}", listener.local_addr()?);
    let routes = Router::new()
        .route("/transfer/{from}/{to}/{amount}", post(post_transfer))
        .route("/role", get(role))
        .layer(ShieldLayer::new());
    let mut sigterm = signal(SignalKind::terminate())?;
    let server = axum::serve(listener, routes.with_state(pool)).with_graceful_shutdown(async move {
        tokio::select! {
            _ = sigterm.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    });
    tokio::select! {
        served = server => served?,
        // Before the shutdown, the schedule ends only if it cannot start.
        ended = totals => ended??,
    }
    // Another replica can then lead at once, and not only after the grace period.
    leadership.resign().await;
    locks.shutdown(Duration::from_secs(5)).await;
    Ok(())
}
