//! Locks and tied transactions behind Pgpool-II, which sends reads to a standby that lags behind.

use lock_runtime::jobs::PreparedJob;
use lock_runtime::postgres::Tie;
use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::{Pgpool, PostgresServer};
use lock_tests::{TIMEOUT, eventually};
use sqlx::{Connection, Executor, PgConnection, PgPool};

type Error = Box<dyn std::error::Error + Send + Sync>;

#[distributed_lock(key = "mail", on_conflict = "queue")]
async fn send_mail() -> Result<(), LockError> {
    Ok(())
}

/// Runs `test` with either server as Pgpool's first backend, which decides whether the manager
/// takes it for a pooler. The standby has the table `counter`, and no later change.
async fn behind_pgpool(test: impl AsyncFn(&PostgresServer, &PgPool, &LockManager) -> Result<(), Error>) {
    for is_primary_first in [true, false] {
        let primary = PostgresServer::start();
        primary.sql("SET ROLE shop; CREATE TABLE counter AS SELECT 0 AS value");
        let mut standby = primary.standby();
        standby.set("recovery_min_apply_delay", "1h");
        let servers = if is_primary_first {
            [&primary, &standby]
        } else {
            [&standby, &primary]
        };
        let pooler = Pgpool::to(servers, "");
        let pool = PgPool::connect(&pooler.url()).await.unwrap();
        let on_standby = sqlx::query_scalar::<_, bool>("SELECT pg_is_in_recovery()");
        assert!(on_standby.fetch_one(&pool).await.unwrap());
        // The first manager installs the schema, and the second finds it.
        LockManager::connect(pooler.url()).await.unwrap();
        let locks = LockManager::builder().sqlx_pool(&pool).connect().await.unwrap();
        let _guard = locks.set_default();
        test(&primary, &pool, &locks).await.unwrap();
    }
}

async fn increment(db: &mut PgConnection) -> sqlx::Result<()> {
    let value: i32 = sqlx::query_scalar("SELECT value FROM counter")
        .fetch_one(&mut *db)
        .await?;
    db.execute(sqlx::query("UPDATE counter SET value = $1").bind(value + 1))
        .await
        .map(drop)
}

#[tokio::test]
async fn tied_transaction_reads_from_primary() {
    behind_pgpool(async |primary, pool, locks| {
        let begun = async || {
            let mut tx = TiedTransaction::begin(pool).await?;
            increment(&mut tx).await?;
            tx.commit().await
        };
        let tied_later = async || {
            let mut tx = TiedTransaction::tie(pool.begin().await?).await?;
            // On Pgpool-II 4.3.5, a savepoint needs a `BEGIN` that was sent alone.
            let mut savepoint = tx.begin().await?;
            increment(&mut savepoint).await?;
            savepoint.commit().await?;
            tx.commit().await
        };
        let by_statement = async || {
            let mut tx = pool.begin().await?;
            tx.execute(sqlx::query(Tie::SQL).bind(Tie::current()?.value())).await?;
            increment(&mut tx).await?;
            Ok::<_, Error>(tx.commit().await?)
        };
        for _ in 0..3 {
            locks.lock("counter").run(Box::pin(begun())).await??;
            locks.lock("counter").run(Box::pin(tied_later())).await??;
            locks.lock("counter").run(Box::pin(by_statement())).await??;
        }
        assert_eq!(primary.sql("TABLE counter"), "9");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn jobs_and_results_are_written_on_primary() {
    behind_pgpool(async |primary, pool, locks| {
        let mut tx = pool.begin().await?;
        let job = PreparedJob::new(send_mail())?;
        tx.execute(sqlx::query(PreparedJob::SQL).bind(job.value())).await?;
        tx.commit().await?;
        let body = async || {
            let mut tx = TiedTransaction::begin(pool).await?;
            tx.enqueue(send_mail()).await?;
            tx.commit_with(7).await
        };
        for _ in 0..2 {
            assert_eq!(
                locks
                    .lock("order")
                    .fingerprint(())
                    .run_once(TIMEOUT, Box::pin(body()))
                    .await??,
                7
            );
        }
        let jobs = || primary.sql("SELECT count(*) FROM distributed_lock.job");
        assert_eq!(jobs(), "2");
        let done = eventually("the jobs are done", TIMEOUT, async || jobs() == "0");
        Ok(locks.worker().run_until(done).await?)
    })
    .await;
}

#[tokio::test]
async fn connect_fails_if_tied_transactions_read_from_standby() -> Result<(), Error> {
    let primary = PostgresServer::start();
    let standby = primary.standby();
    for (setting, is_unsafe) in [
        ("transaction", false),
        ("off", true),
        ("dml_adaptive", true),
        (
            "dml_adaptive\ndatabase_redirect_preference_list = 'shop:primary'",
            false,
        ),
    ] {
        let setting = format!("disable_load_balance_on_write = {setting}");
        let pooler = Pgpool::to([&primary, &standby], &setting);
        let locks = match LockManager::connect(pooler.url()).await {
            Ok(locks) => {
                assert!(!is_unsafe, "{setting}");
                locks
            }
            Err(error) => {
                let names_setting = error.to_string().contains("disable_load_balance_on_write");
                assert!(is_unsafe && names_setting, "{setting}: {error}");
                let lazy = LockManager::connect_lazy(pooler.url())?;
                for _ in 0..2 {
                    let error = lazy.lock("a").try_acquire().await.unwrap_err();
                    assert!(error.to_string().contains("check_durability"), "{error}");
                }
                let builder = LockManager::builder().url(pooler.url());
                builder.check_durability(false).connect().await?.shutdown(TIMEOUT).await;
                LockManager::connect(pooler.url() + "?check_durability=false").await?
            }
        };

        let pool = PgPool::connect(&pooler.url()).await?;
        let reads_from_standby = Box::pin(async {
            let mut tx = TiedTransaction::tie(pool.begin().await?).await?;
            let read = sqlx::query_scalar::<_, bool>("SELECT pg_is_in_recovery()");
            let result = read.fetch_one(&mut *tx).await;
            tx.rollback().await.and(result)
        });
        assert_eq!(locks.lock("a").run(reads_from_standby).await??, is_unsafe, "{setting}");
        locks.shutdown(TIMEOUT).await;
    }
    Ok(())
}
