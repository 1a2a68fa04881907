//! Scenario `postgres-payment`: the cost of an idempotent payment with sqlx, at a round-trip time
//! of 20 ms.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{LockManager, distributed_lock};
use lock_test_postgres::PostgresServer;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor, PgConnection, PgPool, query, query_scalar};

use crate::bench::{Bench, LIMIT, Measured};
use crate::delay::Delay;
use crate::report::Scenario;

const RTT: Duration = Duration::from_millis(20);
const OURS: &str = "ours";
const UNPROTECTED: &str = "unprotected";
const BY_HAND: &str = "by hand, with a table of keys";
const TABLES: &str = "SET ROLE shop; CREATE TABLE bookings (receipt bigserial PRIMARY KEY, cents bigint);
    CREATE TABLE idempotency_keys (id bigint PRIMARY KEY, cents bigint, receipt bigint)";
const PAYMENTS: u32 = 20;

pub(super) fn run(bench: &Bench, major: u32) -> Result<()> {
    let scenario = Scenario::new(
        &format!("postgres-payment-{major}"),
        "one INSERT with an idempotency key",
    );
    if !bench.wants(&scenario.name) {
        return Ok(());
    }
    let mut scenario = (scenario.base(BY_HAND).figures(&[("time", "ms"), ("round trips", "")]))
        .note("At 20 ms, without `test_before_acquire`. A round trip is the time of `SELECT 1`.");
    let server = PostgresServer::start_durable();
    server.sql(TABLES);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let proxy = Delay::start(server.port(), RTT)?;
    let last_id = Cell::new(0);
    // sqlx returns connections to the pool in the background. With three, no payment waits for that.
    let options = PgPoolOptions::new().min_connections(3).max_connections(3);
    let pool = runtime.block_on(options.test_before_acquire(false).connect(&server.url_at(proxy.port())))?;
    let locks = runtime.block_on(LockManager::builder().sqlx_pool(&pool).connect())?;
    bench.rounds(
        &mut scenario,
        bench.size(7, 2),
        &[UNPROTECTED, BY_HAND, OURS],
        |variant| {
            let pay = async || {
                last_id.set(last_id.get() + 1);
                match variant {
                    UNPROTECTED => unprotected(&pool).await,
                    BY_HAND => by_hand(&pool, last_id.get()).await,
                    _ => ours(&locks, &pool, last_id.get(), 500).await,
                }
            };
            let measure = async {
                let mut connection = pool.acquire().await?;
                let round_trip = mean_ms(async || Ok(connection.execute("SELECT 1").await?)).await?;
                drop(connection);
                // Warm up, so that each connection has prepared its statements.
                mean_ms(&pay).await?;
                let time = mean_ms(&pay).await?;
                Ok(Measured::of(&[("time", time), ("round trips", time / round_trip)]))
            };
            runtime.block_on(async { tokio::time::timeout(LIMIT, measure).await })?
        },
    );
    bench.finish(scenario)
}

async fn mean_ms<T>(mut call: impl AsyncFnMut() -> Result<T>) -> Result<f64> {
    let began = Instant::now();
    for _ in 0..PAYMENTS {
        call().await?;
    }
    Ok((began.elapsed() / PAYMENTS).as_secs_f64() * 1e3)
}

async fn book(db: &mut PgConnection) -> sqlx::Result<i64> {
    query_scalar("INSERT INTO bookings (cents) VALUES (500) RETURNING receipt")
        .fetch_one(db)
        .await
}

async fn unprotected(pool: &PgPool) -> Result<i64> {
    let mut tx = pool.begin().await?;
    let receipt = book(&mut tx).await?;
    tx.commit().await?;
    Ok(receipt)
}

async fn by_hand(pool: &PgPool, id: i64) -> Result<i64> {
    let mut tx = pool.begin().await?;
    let insert = query("INSERT INTO idempotency_keys VALUES ($1, 500) ON CONFLICT DO NOTHING");
    ensure!(
        insert.bind(id).execute(&mut *tx).await?.rows_affected() == 1,
        "the key was used"
    );
    let receipt = book(&mut tx).await?;
    let update = query("UPDATE idempotency_keys SET receipt = $2 WHERE id = $1");
    update.bind(id).bind(receipt).execute(&mut *tx).await?;
    tx.commit().await?;
    Ok(receipt)
}

#[distributed_lock(key = "payment:<id>", on_conflict = "retry", once = "24h", fingerprint = cents, manager = locks)]
async fn ours(locks: &LockManager, pool: &PgPool, id: i64, cents: i64) -> Result<i64> {
    let mut tx = TiedTransaction::begin(pool).await?;
    let receipt = book(&mut tx).await?;
    Ok(tx.commit_with(receipt).await?)
}
