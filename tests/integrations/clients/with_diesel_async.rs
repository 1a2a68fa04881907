//! The payment of `guide::protecting_data` with diesel-async.

use diesel::sql_types::Text;
use diesel_async::pooled_connection::deadpool::Pool;
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl};
use lock_runtime::distributed_lock;
use lock_runtime::postgres::Tie;

use crate::*;

#[distributed_lock(
    key = "payment:<customer>:<id>",
    on_conflict = "retry",
    once = "24h",
    fingerprint = cents,
    on_lost = "continue",
)]
async fn pay(pool: &Pool<AsyncPgConnection>, customer: i64, id: &str, cents: i64) -> Result<i64, Error> {
    let statement = |tie: Tie| diesel::sql_query(Tie::SQL).bind::<Text, _>(tie.value().to_owned());
    let mut db = pool.get().await?;
    db.transaction(async |tx| {
        statement(Tie::current()?).execute(tx).await?;
        let receipt = book(tx, customer, cents).await?;
        statement(Tie::current()?.with_result(&receipt)?).execute(tx).await?;
        Ok(receipt)
    })
    .await
}

async fn book(tx: &mut AsyncPgConnection, customer: i64, cents: i64) -> Result<i64, Error> {
    let insert = diesel::dsl::sql::<diesel::sql_types::BigInt>(&format!("book({cents})"));
    let receipt = diesel::select(insert).get_result(tx).await?;
    let _ignored = diesel::sql_query(add_customer(customer)).execute(tx).await;
    Ok(receipt)
}

fn pool(server: &PostgresServer) -> Pool<AsyncPgConnection> {
    let manager = diesel_async::pooled_connection::AsyncDieselConnectionManager::new(server.url());
    Pool::builder(manager).build().unwrap()
}

#[tokio::test]
async fn receipt_is_cached_only_with_its_booking() -> Result<(), Error> {
    let (server, locks) = start().await?;
    let pool = pool(&server);
    check_payment(&server, &locks, async |id| pay(&pool, 1, id, 500).await).await
}

#[tokio::test]
async fn dropped_call_keeps_its_lock_unless_shielded() -> Result<(), Error> {
    let (server, locks) = start().await?;
    let (_default, pool) = (locks.set_default(), pool(&server));
    let is_free = async |key: &str| locks.lock(key).try_acquire().await.unwrap().is_some();

    let (blocker, shared) = (block_bookings(&server).await?, pool.clone());
    let shielded = lock_runtime::shield(async move { pay(&shared, 1, "a", 500).await });
    poll_until(shielded, until(&server, IS_BLOCKED)).await;
    drop(blocker);
    until(&server, "SELECT FROM bookings").await;
    eventually("the lock is free", TIMEOUT, async || is_free("payment:1:a").await).await;

    let blocker = block_bookings(&server).await?;
    poll_until(pay(&pool, 2, "a", 500), until(&server, IS_BLOCKED)).await;
    drop(blocker);
    until(
        &server,
        "SELECT FROM pg_stat_activity WHERE state = 'idle in transaction'",
    )
    .await;
    assert!(!is_free("payment:2:a").await);
    Ok(())
}
