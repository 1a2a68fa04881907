//! A rehearsal of the next migration, while clients of the current version are at work.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use lock_test_postgres::TestDatabase;
use tokio::time::{sleep, timeout};

use super::{CURRENT, Connection, Installed, SCHEMA, Schema};
use crate::LockManager;
use crate::backend::net::settings::BackendSettings;
use crate::backend::postgres::client::endpoint::Endpoint;
use crate::jobs::tests::{Log, ship};
use crate::jobs::{JobOutcome, Outcome};
use crate::postgres::Tie;

const TIMEOUT: Duration = Duration::from_secs(90);
/// The migration is blocked for longer than this, so the lease needs renewals meanwhile.
const TTL: Duration = Duration::from_secs(4);

/// Returns the script of a next version, which adds a column to the busiest tables.
fn next_script() -> String {
    let current = CURRENT.version;
    let next = current + 1;
    let migration = ["job", "waiter", "holder"]
        .map(|table| format!("ALTER TABLE distributed_lock.{table} ADD note text NOT NULL DEFAULT '';"));
    SCHEMA
        .replace("-- Migrations go here.", &format!("{} --", migration.concat()))
        .replace(&format!("version > {current})"), &format!("version > {next})"))
        .replace(&format!("VALUES ({current},"), &format!("VALUES ({next},"))
}

async fn session(url: &str, statements: &str) -> Connection {
    let endpoints = Endpoint::parse(url, &BackendSettings::default()).unwrap();
    let connection = Connection::open(&endpoints[0], None, &Arc::default()).await.unwrap();
    connection.client.batch_execute(statements).await.unwrap();
    connection
}

/// Acquires and releases a lock, and waits for a job that was enqueued behind it.
async fn work(locks: &LockManager, log: &Log) {
    let guard = locks.lock("order").wait(TIMEOUT).acquire().await.unwrap();
    let Outcome::Queued(job_id) = ship(locks, log, 1).await.unwrap() else {
        panic!("a held lock was acquired");
    };
    locks.lock("other").run(async {}).await.unwrap();
    guard.release().await.unwrap();
    assert_eq!(locks.queue().wait(job_id).await.unwrap(), JobOutcome::Done);
}

#[tokio::test]
async fn migration_behind_open_transactions_fails_no_call_and_costs_no_lease() {
    let database = TestDatabase::new();
    let url = database.url();
    let sql = next_script();
    let version = CURRENT.version + 1;
    let next = Schema { version, sql: &sql };
    let locks = LockManager::connect(&url).await.unwrap();
    let log = Log::default();
    let renewed = locks.lock("renewed").ttl(TTL).acquire().await.unwrap();
    let tied = locks.lock("tied").ttl(TIMEOUT).acquire().await.unwrap();
    let transaction = session(&url, "BEGIN").await;
    let tie = tied.lease().tie().unwrap();
    transaction.client.execute(Tie::SQL, &[&tie.value()]).await.unwrap();

    let is_migrated = Cell::new(false);
    let migrate = async {
        let installer = session(&url, "").await;
        let assert_gives_up = async || {
            let failure = next.install(&installer).await.unwrap_err();
            assert!(failure.reason.contains("its tables are in use"), "{failure:?}");
            assert!(!failure.kind.is_final());
        };
        assert_gives_up().await;
        let reader = session(&url, "BEGIN; TABLE distributed_lock.holder").await;
        transaction.client.batch_execute("COMMIT").await.unwrap();
        assert_gives_up().await;

        // Run by hand, the script retries for long enough to outlast the reader.
        let end_reader = async {
            let observer = session(&url, "").await;
            let is_retrying = "SELECT EXISTS (SELECT FROM pg_stat_activity
                WHERE datname = current_database() AND wait_event = 'PgSleep')";
            while !observer.select::<bool>(is_retrying).await.unwrap() {
                sleep(Duration::from_millis(20)).await;
            }
            reader.client.batch_execute("COMMIT").await.unwrap();
        };
        let (migrated, ()) = tokio::join!(installer.client.batch_execute(&sql), end_reader);
        migrated.unwrap();
        assert_eq!(next.installed(&installer).await.unwrap(), Installed::Same);
        is_migrated.set(true);
    };
    let keep_working = async {
        while !is_migrated.get() {
            work(&locks, &log).await;
            sleep(Duration::from_millis(20)).await;
        }
        work(&locks, &log).await;
        // This is a rollback of the deploy.
        work(&LockManager::connect(&url).await.unwrap(), &log).await;
    };
    let scene = async { tokio::join!(migrate, keep_working) };
    let worker = locks.worker().state(log.clone()).run_until(Box::pin(scene));
    timeout(TIMEOUT, worker).await.unwrap().unwrap();

    assert_eq!(
        database.sql("SELECT count(note) FROM distributed_lock.holder WHERE name = 'lock:tied'"),
        "1"
    );
    transaction.client.execute(Tie::SQL, &[&tie.value()]).await.unwrap();
    for guard in [renewed, tied] {
        guard.lease().ensure_held().unwrap();
        guard.release().await.unwrap();
    }
}

/// Behind a pooler, the running replicas need that connection.
#[tokio::test]
async fn client_that_waits_for_another_installer_leaves_its_connection_free() {
    let database = TestDatabase::new();
    let first = session(&database.url(), &format!("BEGIN; {SCHEMA}")).await;
    let second = session(&database.url(), "").await;
    let use_connection = async {
        for _ in 0..3 {
            second.client.batch_execute("SELECT").await.unwrap();
        }
        first.client.batch_execute("ROLLBACK").await.unwrap();
    };
    let both = async { tokio::join!(CURRENT.install(&second), use_connection) };
    let (installed, ()) = timeout(TIMEOUT, both).await.unwrap();
    installed.unwrap();
    assert_eq!(CURRENT.installed(&second).await.unwrap(), Installed::Same);
}

#[tokio::test]
async fn client_migrates_once_and_keeps_held_locks() {
    let database = TestDatabase::new();
    let url = database.url();
    let sql = next_script();
    let version = CURRENT.version + 1;
    let locks = LockManager::connect(&url).await.unwrap();
    let guard = locks.lock("held").acquire().await.unwrap();
    let installer = session(&url, "").await;
    for schema in [Schema { version, sql: &sql }, Schema { version, sql: &sql }, CURRENT] {
        schema.install(&installer).await.unwrap();
    }
    let found = database.sql("SELECT version, name, note FROM distributed_lock.version, distributed_lock.holder");
    assert_eq!(found, format!("{version}|lock:held|"));
    guard.release().await.unwrap();
}
