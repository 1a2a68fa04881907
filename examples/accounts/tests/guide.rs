//! The code of the guide "transactions" for sqlx and diesel-async. A test of `tidy` compares it with the guide.

use diesel::sql_types::{BigInt, Text};
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl, SimpleAsyncConnection};
use lock_runtime::postgres::{PreparedCall, Tie};
use lock_runtime::{LockManager, distributed_lock};
use lock_test_postgres::PostgresServer;

type Error = Box<dyn std::error::Error + Send + Sync>;

#[distributed_lock(key = "order:<id>", ttl = "10s", on_conflict = "retry")]
async fn ship(pool: &sqlx::PgPool, id: i64) -> Result<(), Error> {
    let mut tx = pool.begin().await?;
    sqlx::query("INSERT INTO shipments VALUES ($1)")
        .bind(id)
        .execute(&mut *tx)
        .await?;

    let tie = Tie::current()?;
    sqlx::query(Tie::SQL)
        .bind(tie.locks())
        .bind(tie.fence())
        .execute(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(())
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

    let call = PreparedCall::new(send_mail(id))?;
    sqlx::query(PreparedCall::SQL)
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
