//! The sqlx and diesel-async code from the "transactions" guide. A `tidy` test checks that it
//! matches the guide.

use diesel::sql_types::{BigInt, Text};
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl, SimpleAsyncConnection};
use lock_runtime::postgres::{PreparedJob, Tie};
use lock_runtime::{LockManager, distributed_lock};
use lock_test_postgres::PostgresServer;

type Error = Box<dyn std::error::Error + Send + Sync>;

#[distributed_lock(key = "order:<id>", ttl = "10s", on_conflict = "retry")]
async fn ship(pool: &sqlx::PgPool, id: i64) -> Result<(), Error> {
    let mut tx = pool.begin().await?;
    let tie = Tie::current()?;
    sqlx::query(Tie::SQL)
        .bind(tie.locks())
        .bind(tie.fence())
        .execute(&mut *tx)
        .await?;

    sqlx::query("INSERT INTO shipments VALUES ($1)")
        .bind(id)
        .execute(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(())
}

#[distributed_lock(key = "payment:<id>", on_conflict = "retry", once = "24h", fingerprint = cents.to_be_bytes())]
async fn pay(pool: &sqlx::PgPool, id: i64, cents: i64) -> Result<i64, Error> {
    let mut tx = pool.begin().await?;
    let tie = Tie::current()?;
    sqlx::query(Tie::SQL)
        .bind(tie.locks())
        .bind(tie.fence())
        .execute(&mut *tx)
        .await?;

    let book = sqlx::query_scalar("INSERT INTO bookings (cents) VALUES ($1) RETURNING receipt");
    let receipt: i64 = book.bind(cents).fetch_one(&mut *tx).await?;

    let tie = tie.with_result(&receipt)?;
    sqlx::query(Tie::SQL)
        .bind(tie.locks())
        .bind(tie.fence())
        .execute(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(receipt)
}

#[distributed_lock(key = "refund:<request_id>", on_conflict = "retry", once = "24h")]
async fn refund(pool: &sqlx::PgPool, request_id: i64, payment: i64) -> Result<i64, Error> {
    book_refund(pool, Tie::current()?, payment).await
}

#[distributed_lock(key = "payment:<id>", on_conflict = "retry")]
async fn book_refund(pool: &sqlx::PgPool, request: Tie, id: i64) -> Result<i64, Error> {
    let mut tx = pool.begin().await?;
    let tie = Tie::current()?;
    sqlx::query(Tie::SQL)
        .bind(tie.locks())
        .bind(tie.fence())
        .execute(&mut *tx)
        .await?;

    let book = sqlx::query_scalar("INSERT INTO refunds (payment) VALUES ($1) RETURNING receipt");
    let receipt: i64 = book.bind(id).fetch_one(&mut *tx).await?;

    let tie = request.with_result(&receipt)?;
    sqlx::query(Tie::SQL)
        .bind(tie.locks())
        .bind(tie.fence())
        .execute(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(receipt)
}

#[distributed_lock(key = "mail:<id>", on_conflict = "queue")]
async fn send_mail(id: i64) -> Result<(), Error> {
    Ok(())
}

async fn place_order(pool: &sqlx::PgPool, id: i64) -> Result<(), Error> {
    let mut tx = pool.begin().await?;
    sqlx::query("INSERT INTO orders VALUES ($1)")
        .bind(id)
        .execute(&mut *tx)
        .await?;

    let call = PreparedJob::new(send_mail(id))?;
    sqlx::query(PreparedJob::SQL)
        .bind(call.value())
        .execute(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(())
}

#[tokio::test]
async fn sqlx_ties_a_transaction_and_stores_a_call() -> Result<(), Error> {
    let server = PostgresServer::start();
    server.sql("SET ROLE shop; CREATE TABLE shipments (id bigint); CREATE TABLE orders (id bigint)");
    let database_url = server.url();
    LockManager::connect(&database_url).await?.install()?;
    let pool = sqlx::PgPool::connect(&database_url).await?;
    ship(&pool, 7).await?;
    place_order(&pool, 8).await?;
    server.sql("SET ROLE shop; CREATE TABLE bookings (receipt bigserial, cents bigint)");
    assert_eq!([pay(&pool, 9, 500).await?, pay(&pool, 9, 500).await?], [1, 1]);
    server.sql("SET ROLE shop; CREATE TABLE refunds (receipt bigserial, payment bigint)");
    assert_eq!([refund(&pool, 10, 9).await?, refund(&pool, 10, 9).await?], [1, 1]);
    assert_eq!(
        server.sql("SELECT shipments.id, key FROM shipments, distributed_lock.job"),
        "7|mail:8"
    );
    Ok(())
}

async fn tie_with_diesel(connection: &mut AsyncPgConnection) -> Result<(), Error> {
    let tie = Tie::current()?;
    diesel::sql_query(Tie::SQL)
        .bind::<Text, _>(tie.locks())
        .bind::<BigInt, _>(tie.fence())
        .execute(connection)
        .await?;
    Ok(())
}

#[tokio::test]
async fn diesel_ties_a_transaction() -> Result<(), Error> {
    let server = PostgresServer::start();
    let locks = LockManager::connect(server.url()).await?;
    let mut connection = AsyncPgConnection::establish(&server.url()).await?;
    connection.batch_execute("BEGIN").await?;
    locks.lock("a").run(tie_with_diesel(&mut connection)).await??;
    assert!(locks.lock("a").try_acquire().await?.is_none());
    connection.batch_execute("COMMIT").await?;
    assert!(locks.lock("a").try_acquire().await?.is_some());
    Ok(())
}
