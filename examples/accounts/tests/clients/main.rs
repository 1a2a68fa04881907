//! The ties that the guide shows for other database clients. A `tidy` test checks that the guide
//! matches them.

mod blocking;

use diesel::sql_types::Text;
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl, SimpleAsyncConnection};
use lock_runtime::LockManager;
use lock_runtime::postgres::Tie;
use lock_test_postgres::PostgresServer;
use sea_orm::{ConnectionTrait, DbBackend, Statement, TransactionTrait};

type Error = Box<dyn std::error::Error + Send + Sync>;

async fn start() -> Result<(PostgresServer, LockManager), Error> {
    let server = PostgresServer::start();
    let locks = LockManager::connect(server.url()).await?;
    Ok((server, locks))
}

/// Asserts that the lock `a`, whose body has ended, stays held until `commit`.
async fn assert_tied<E: Into<Error>>(
    locks: &LockManager,
    commit: impl Future<Output = Result<(), E>>,
) -> Result<(), Error> {
    assert!(locks.lock("a").try_acquire().await?.is_none());
    commit.await.map_err(Into::into)?;
    assert!(locks.lock("a").try_acquire().await?.is_some());
    Ok(())
}

#[tokio::test]
async fn diesel_async_ties_a_transaction() -> Result<(), Error> {
    let (server, locks) = start().await?;
    let mut db = AsyncPgConnection::establish(&server.url()).await?;
    db.batch_execute("BEGIN").await?;
    let connection = &mut db;
    let body = async {
        let tie = Tie::current()?;
        diesel::sql_query(Tie::SQL)
            .bind::<Text, _>(tie.value())
            .execute(connection)
            .await?;
        Ok::<_, Error>(())
    };
    locks.lock("a").run(body).await??;
    assert_tied(&locks, db.batch_execute("COMMIT")).await
}

#[tokio::test]
async fn deadpool_postgres_ties_a_transaction() -> Result<(), Error> {
    let (server, locks) = start().await?;
    let manager = deadpool_postgres::Manager::new(server.url().parse()?, deadpool_postgres::tokio_postgres::NoTls);
    let mut client = deadpool_postgres::Pool::builder(manager).build()?.get().await?;
    let body = async {
        let tx = client.transaction().await?;
        tx.execute(Tie::SQL, &[&Tie::current()?.value()]).await?;
        Ok::<_, Error>(tx)
    };
    let tx = locks.lock("a").run(body).await??;
    assert_tied(&locks, tx.commit()).await
}

#[tokio::test]
async fn sea_orm_ties_a_transaction() -> Result<(), Error> {
    let (server, locks) = start().await?;
    let db = sea_orm::Database::connect(server.url()).await?;
    let body = async {
        let tx = db.begin().await?;
        let tie = Statement::from_sql_and_values(DbBackend::Postgres, Tie::SQL, [Tie::current()?.value().into()]);
        tx.execute_raw(tie).await?;
        Ok::<_, Error>(tx)
    };
    let tx = locks.lock("a").run(body).await??;
    assert_tied(&locks, tx.commit()).await
}
