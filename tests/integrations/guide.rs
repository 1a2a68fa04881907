//! The guide's code that needs sqlx or mockall. A `tidy` test checks that the guide matches it.

use accounts::Error;
use lock_runtime::jobs::PreparedJob;
use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{LockManager, distributed_lock};
use lock_test_postgres::PostgresServer;
use lock_tests::{Proxy, TIMEOUT, eventually, poll_until};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgConnection, PgPool, Postgres, Transaction};
use tokio::task::JoinSet;

#[distributed_lock(key = "order:<id>", ttl = "10s", on_conflict = "retry")]
async fn ship(pool: &PgPool, id: i64) -> Result<(), Error> {
    let mut tx = TiedTransaction::begin(pool).await?;
    sqlx::query("INSERT INTO shipments VALUES ($1)")
        .bind(id)
        .execute(&mut *tx)
        .await?;
    tx.enqueue(send_mail(id)).await?;
    Ok(tx.commit().await?)
}

#[distributed_lock(key = "mail:<id>", on_conflict = "queue")]
async fn send_mail(id: i64) -> Result<(), Error> {
    Ok(())
}

async fn place_order(pool: &PgPool, id: i64) -> Result<(), Error> {
    let mut tx = pool.begin().await?;
    sqlx::query("INSERT INTO orders VALUES ($1)")
        .bind(id)
        .execute(&mut *tx)
        .await?;
    let job = PreparedJob::new(send_mail(id))?;
    sqlx::query(PreparedJob::SQL)
        .bind(job.value())
        .execute(&mut *tx)
        .await?;
    Ok(tx.commit().await?)
}

#[distributed_lock(key = "payment:<account>:<id>", on_conflict = "retry", once = "24h", fingerprint = cents)]
#[distributed_lock(key = "account:<account>", on_conflict = "retry", wait = "30s")]
async fn withdraw(pool: &PgPool, account: i64, id: &str, cents: i64) -> Result<i64, Error> {
    let mut tx = TiedTransaction::begin(pool).await?;
    let insert = sqlx::query_scalar("INSERT INTO withdrawals (account, cents) VALUES ($1, $2) RETURNING id");
    let receipt: i64 = insert.bind(account).bind(cents).fetch_one(&mut *tx).await?;
    Ok(tx.commit_with(receipt).await?)
}

#[tokio::test]
async fn payments_that_wait_for_one_account_hold_no_connection() -> Result<(), Error> {
    let server = PostgresServer::start();
    server.sql("SET ROLE shop; CREATE TABLE withdrawals (id bigserial, account bigint, cents bigint)");
    let pool = PgPool::connect(&server.url()).await?;
    let _guard = LockManager::builder().sqlx_pool(&pool).connect().await?.set_default();
    let mut payments = JoinSet::new();
    for id in (0..30).chain(0..30) {
        let pool = pool.clone();
        payments.spawn(async move { withdraw(&pool, 1, &id.to_string(), 500).await });
    }
    for payment in payments.join_all().await {
        payment?;
    }
    assert_eq!(server.sql("SELECT count(*) FROM withdrawals"), "30");
    Ok(())
}

#[tokio::test]
async fn sqlx_ties_transactions_and_enqueues_jobs() -> Result<(), Error> {
    let server = PostgresServer::start();
    server.sql("SET ROLE shop; CREATE TABLE shipments (id bigint); CREATE TABLE orders (id bigint)");
    let pool = PgPool::connect(&server.url()).await?;
    LockManager::builder().sqlx_pool(&pool).connect().await?.install()?;
    ship(&pool, 7).await?;
    place_order(&pool, 8).await?;
    assert_eq!(server.sql("SELECT id FROM shipments"), "7");
    assert_eq!(
        server.sql("SELECT key FROM distributed_lock.job ORDER BY 1"),
        "mail:7\nmail:8"
    );
    Ok(())
}

#[distributed_lock(key = "order:<id>", on_conflict = "retry")]
async fn add_note(pool: &PgPool, id: i64, note: &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let fence = i64::from(lock_runtime::current().ok_or("no lease")?.fence());
    let mut tx = begin(pool.clone()).await?;
    let check = sqlx::query("UPDATE orders SET fence = $1 WHERE id = $2 AND fence <= $1");
    if check.bind(fence).bind(id).execute(&mut *tx).await?.rows_affected() == 0 {
        return Err("the order is missing, or a later holder has changed it".into());
    }
    let read = sqlx::query_scalar("SELECT notes FROM orders WHERE id = $1");
    let notes: String = read.bind(id).fetch_one(&mut *tx).await?;
    let write = sqlx::query("UPDATE orders SET notes = $1 WHERE id = $2");
    write.bind(notes + note).bind(id).execute(&mut *tx).await?;
    Ok(tx.commit().await?)
}

/// Begins the transaction in a task, which a cancellation of the caller does not stop.
async fn begin(pool: PgPool) -> sqlx::Result<Transaction<'static, Postgres>> {
    let task = tokio::spawn(async move { pool.begin().await });
    task.await.map_err(std::io::Error::from)?
}

/// Only sqlx 0.8 needs the task, so `cargo xtask ci --only "sqlx versions"` fails without it.
#[tokio::test]
async fn body_that_is_dropped_during_begin_loses_no_later_write() -> Result<(), Error> {
    let server = PostgresServer::start();
    server.sql("SET ROLE shop; CREATE TABLE orders (id bigint)");
    let proxy = Proxy::to_port(server.port());
    let url = server.url_at(proxy.port());
    let pool = PgPoolOptions::new().max_connections(1).connect(&url).await?;
    let _guard = LockManager::in_memory().set_default();
    proxy.freeze_before_the(1, "BEGIN");
    let is_sent = eventually("BEGIN is on its way", TIMEOUT, async || proxy.is_frozen());
    poll_until(add_note(&pool, 42, "a"), is_sent).await;
    proxy.thaw();
    sqlx::query("INSERT INTO orders VALUES (7)").execute(&pool).await?;
    assert_eq!(server.sql("TABLE orders"), "7");
    Ok(())
}

#[tokio::test]
async fn write_with_stale_fencing_token_is_rejected() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let server = PostgresServer::start();
    server.sql("SET ROLE shop; CREATE TABLE orders AS SELECT 42::bigint id, ''::text notes, 0::bigint fence");
    let pool = PgPool::connect(&server.url()).await?;
    let _guard = LockManager::in_memory().set_default();
    add_note(&pool, 42, "a").await?;
    add_note(&pool, 42, "b").await?;
    server.sql("UPDATE orders SET fence = fence + 1000000000000");
    let late = add_note(&pool, 42, "c").await;
    assert!(late.is_err_and(|error| error.to_string().contains("later holder")));
    assert_eq!(server.sql("SELECT notes FROM orders"), "ab");
    Ok(())
}

#[distributed_lock(key = "newsletter:<id>", on_conflict = "retry", once = "24h", fingerprint = ())]
async fn publish(pool: &PgPool, id: &str) -> Result<String, Error> {
    let mut tx = TiedTransaction::begin(pool).await?;
    let claim = sqlx::query("INSERT INTO idempotency_keys (id) VALUES ($1) ON CONFLICT DO NOTHING");
    if claim.bind(id).execute(&mut *tx).await?.rows_affected() == 1 {
        store_issue(&mut tx, id).await?;
        let save = sqlx::query("UPDATE idempotency_keys SET response = $2 WHERE id = $1");
        save.bind(id).bind("published").execute(&mut *tx).await?;
    }
    let read = sqlx::query_scalar("SELECT response FROM idempotency_keys WHERE id = $1");
    let response: String = read.bind(id).fetch_one(&mut *tx).await?;
    Ok(tx.commit_with(response).await?)
}

async fn store_issue(db: &mut PgConnection, id: &str) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO issues VALUES ($1)")
        .bind(id)
        .execute(db)
        .await?;
    Ok(())
}

#[tokio::test]
async fn request_that_reaches_an_old_and_a_new_replica_is_handled_once() -> Result<(), Error> {
    let server = PostgresServer::start();
    server.sql("SET ROLE shop; CREATE TABLE idempotency_keys (id text PRIMARY KEY, response text)");
    server.sql("SET ROLE shop; CREATE TABLE issues (id text)");
    let pool = PgPool::connect(&server.url()).await?;
    let _guard = LockManager::builder().sqlx_pool(&pool).connect().await?.set_default();
    let old_replica = async |id: &str| {
        let mut tx = pool.begin().await?;
        let key = sqlx::query("INSERT INTO idempotency_keys VALUES ($1, 'accepted') ON CONFLICT DO NOTHING");
        if key.bind(id).execute(&mut *tx).await?.rows_affected() == 1 {
            store_issue(&mut tx, id).await?;
        }
        // This fails if the row has no response.
        let read = sqlx::query_scalar("SELECT response FROM idempotency_keys WHERE id = $1");
        let response: String = read.bind(id).fetch_one(&mut *tx).await?;
        tx.commit().await.map(|()| response)
    };
    assert_eq!(old_replica("a").await?, "accepted");
    assert_eq!(publish(&pool, "a").await?, "accepted");
    assert_eq!(publish(&pool, "b").await?, "published");
    assert_eq!(old_replica("b").await?, "published");
    assert_eq!(server.sql("SELECT id FROM issues ORDER BY 1"), "a\nb");
    Ok(())
}

#[tokio::test]
async fn once_replaces_unique_index_on_delayed_jobs() -> Result<(), Error> {
    const DELAY: std::time::Duration = std::time::Duration::from_secs(3_600);
    #[distributed_lock(key = "reminder:<id>", on_conflict = "retry", once = DELAY, fingerprint = ())]
    async fn remind_later(pool: &PgPool, id: i64) -> Result<(), Error> {
        let mut tx = TiedTransaction::begin(pool).await?;
        tx.enqueue(send_mail(id)).delay(DELAY).await?;
        Ok(tx.commit_with(()).await?)
    }
    let server = PostgresServer::start();
    let pool = PgPool::connect(&server.url()).await?;
    let locks = LockManager::builder().sqlx_pool(&pool).connect().await?;
    let _guard = locks.set_default();
    tokio::try_join!(remind_later(&pool, 7), remind_later(&pool, 7), remind_later(&pool, 8))?;
    remind_later(&pool, 7).await?;
    assert_eq!(locks.queue().counts().await?.scheduled, 2);
    Ok(())
}

struct Post;

#[mockall::automock]
trait Courier {
    async fn send(&self, id: u64) -> Result<(), Error>;
}

impl Courier for Post {
    #[distributed_lock(key = "order:<id>")]
    async fn send(&self, id: u64) -> Result<(), Error> {
        Ok(())
    }
}

#[tokio::test]
async fn mock_of_trait_takes_no_lock() -> Result<(), Error> {
    let (locks, mut mock) = (LockManager::in_memory(), MockCourier::new());
    let (_default, _held) = (locks.set_default(), locks.lock("order:7").acquire().await?);
    assert!(matches!(Post.send(7).await, Err(Error::Lock(error)) if error.is_conflict()));
    mock.expect_send().once().returning(|_| Ok(()));
    mock.send(7).await
}
