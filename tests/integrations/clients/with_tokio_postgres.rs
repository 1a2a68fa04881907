//! The payment of `guide::protecting_data` with tokio-postgres and deadpool.

use deadpool_postgres::tokio_postgres::NoTls;
use deadpool_postgres::{Manager, Pool, Transaction};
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
async fn pay(pool: &Pool, customer: i64, id: &str, cents: i64) -> Result<i64, Error> {
    let mut client = pool.get().await?;
    let tx = client.transaction().await?;
    tx.execute(Tie::SQL, &[&Tie::current()?.value()]).await?;
    let receipt = book(&tx, customer, cents).await?;
    tx.execute(Tie::SQL, &[&Tie::current()?.with_result(&receipt)?.value()])
        .await?;
    tx.commit().await?;
    Ok(receipt)
}

async fn book(tx: &Transaction<'_>, customer: i64, cents: i64) -> Result<i64, Error> {
    let receipt = tx.query_one("SELECT book($1)", &[&cents]).await?.get(0);
    let _ignored = tx.batch_execute(&add_customer(customer)).await;
    Ok(receipt)
}

#[tokio::test]
async fn receipt_is_cached_only_with_its_booking() -> Result<(), Error> {
    let (server, locks) = start().await?;
    let pool = Pool::builder(Manager::new(server.url().parse()?, NoTls)).build()?;
    check_payment(&server, &locks, async |id| pay(&pool, 1, id, 500).await).await
}
