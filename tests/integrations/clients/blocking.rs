//! The diesel transaction of `guide::blocking`.

use diesel::r2d2::{ConnectionManager, Pool};
use diesel::sql_types::{BigInt, Text};
use diesel::{Connection, PgConnection, RunQueryDsl, sql_query};
use lock_runtime::postgres::Tie;
use lock_runtime::{distributed_lock, spawn_blocking};

type Error = Box<dyn std::error::Error + Send + Sync>;

#[distributed_lock(key = "account:<id>", on_conflict = "retry", on_lost = "continue")]
async fn deposit(pool: Pool<ConnectionManager<PgConnection>>, id: i64, cents: i64) -> Result<(), Error> {
    spawn_blocking(move || {
        pool.get()?.transaction(|db| {
            sql_query(Tie::SQL)
                .bind::<Text, _>(Tie::current()?.value())
                .execute(db)?;
            let insert = sql_query("INSERT INTO entries VALUES ($1, $2)");
            insert.bind::<BigInt, _>(id).bind::<BigInt, _>(cents).execute(db)?;
            Ok(())
        })
    })
    .await?
}

#[tokio::test]
async fn diesel_transaction_commits_only_under_its_lock() -> Result<(), Error> {
    let (server, locks) = crate::start().await?;
    let _default = locks.set_default();
    server.sql("SET ROLE shop; CREATE TABLE entries (id bigint, cents bigint)");
    let pool = Pool::builder()
        .max_size(1)
        .build(ConnectionManager::new(server.url()))?;
    deposit(pool.clone(), 1, 500).await?;

    // This call loses its lock while it waits for the only connection.
    let connection = pool.get()?;
    let (late, released) = tokio::join!(deposit(pool.clone(), 2, 900), async {
        while !locks.force_release("account:2").await? {}
        drop(connection);
        Ok::<_, Error>(())
    });
    released?;
    assert!(late.is_err());
    assert_eq!(server.sql("SELECT cents FROM entries"), "500");
    Ok(())
}
