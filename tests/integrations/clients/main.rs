//! The transactions that the guide shows for other database clients. A `tidy` test checks that the
//! guide matches them.

mod blocking;
mod with_diesel_async;
mod with_sea_orm;
mod with_tokio_postgres;

use std::pin::pin;

use lock_runtime::LockManager;
use lock_test_postgres::PostgresServer;
use lock_tests::{TIMEOUT, eventually, poll_until};
use sqlx::{Connection, PgConnection};

type Error = Box<dyn std::error::Error + Send + Sync>;

const IS_BLOCKED: &str = "SELECT FROM pg_locks WHERE NOT granted AND objid = 1";

async fn start() -> Result<(PostgresServer, LockManager), Error> {
    let server = PostgresServer::start();
    server.sql(
        "SET ROLE shop;
         CREATE TABLE customers (id bigint PRIMARY KEY);
         CREATE TABLE bookings (receipt bigserial, cents bigint);
         CREATE FUNCTION book(bigint) RETURNS bigint LANGUAGE sql
         AS 'SELECT pg_advisory_xact_lock(1); INSERT INTO bookings (cents) VALUES ($1) RETURNING receipt'",
    );
    let locks = LockManager::connect(server.url()).await?;
    Ok((server, locks))
}

/// Returns a statement that fails with a duplicate key for a known customer. Each client's `book`
/// makes the mistake of ignoring that error.
fn add_customer(id: i64) -> String {
    format!("INSERT INTO customers VALUES ({id})")
}

/// Checks a function that pays for one customer, with the given idempotency key.
async fn check_payment(
    server: &PostgresServer,
    locks: &LockManager,
    pay: impl AsyncFn(&str) -> Result<i64, Error>,
) -> Result<(), Error> {
    let _default = locks.set_default();
    let blocker = block_bookings(server).await?;
    let mut first = pin!(pay("a"));
    poll_until(&mut first, until(server, IS_BLOCKED)).await;
    let untied = server.sql("SELECT name FROM distributed_lock.holder FOR UPDATE SKIP LOCKED");
    assert_eq!(untied, "", "the tie comes before the booking");
    drop(blocker);
    assert_eq!((first.await?, pay("a").await?), (1, 1));

    // The customer is known now, so the ignored error aborts the transaction.
    let error = format!("{:?}", pay("b").await.unwrap_err());
    assert!(error.contains("current transaction is aborted"), "{error}");

    // Nothing was cached, so the repeat books.
    server.sql("DELETE FROM customers");
    assert_eq!(pay("b").await?, 3);
    assert_eq!(server.sql("SELECT receipt FROM bookings ORDER BY receipt"), "1\n3");
    Ok(())
}

/// Makes each booking wait until the returned connection is dropped.
async fn block_bookings(server: &PostgresServer) -> Result<PgConnection, Error> {
    let mut connection = PgConnection::connect(&server.url()).await?;
    sqlx::query("SELECT pg_advisory_lock(1)")
        .execute(&mut connection)
        .await?;
    Ok(connection)
}

/// Waits until `query` returns a row.
async fn until(server: &PostgresServer, query: &str) {
    let exists = format!("SELECT EXISTS ({query})");
    eventually(query, TIMEOUT, async || server.sql(&exists) == "t").await;
}
