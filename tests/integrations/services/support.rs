//! A test database with bookings, and helpers that block a payment at `INSERT` or `COMMIT`.

use std::time::Duration;

use accounts::BOOKINGS;
use lock_runtime::LockManager;
use lock_test_postgres::PostgresServer;
use lock_tests::eventually;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{Connection, Executor, PgConnection, PgPool};

/// The timeout for every wait. It leaves enough margin for a busy machine.
pub const SOON: Duration = Duration::from_secs(20);

pub const HOUR: Duration = Duration::from_secs(3_600);

pub struct Bank {
    pub server: PostgresServer,
    /// The pool has only one connection, so that tests notice a transaction that was left open.
    pub pool: PgPool,
    pub locks: LockManager,
}

impl Bank {
    pub async fn open() -> Self {
        let server = PostgresServer::start();
        server.sql(&format!(
            "SET ROLE shop; {BOOKINGS};
             CREATE FUNCTION wait_for() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(TG_ARGV[0]::bigint); RETURN NULL; END';
             CREATE TRIGGER at_insert AFTER INSERT ON bookings EXECUTE FUNCTION wait_for(1);
             CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON bookings INITIALLY DEFERRED
             FOR EACH ROW EXECUTE FUNCTION wait_for(2)"
        ));
        let pool = pool_for(&server.url()).await;
        let locks = LockManager::builder().sqlx_pool(&pool).connect().await.unwrap();
        Self { server, pool, locks }
    }

    /// Returns the receipt numbers. A booking that was rolled back leaves a gap in them.
    pub fn receipts(&self) -> String {
        self.server
            .sql("SELECT string_agg(receipt::text, ' ' ORDER BY receipt) FROM bookings")
    }

    /// Makes each `INSERT` wait until the returned connection is dropped.
    pub async fn block_inserts(&self) -> PgConnection {
        self.block("SELECT pg_advisory_lock(1)").await
    }

    /// Makes each `COMMIT` wait until the returned connection is dropped.
    pub async fn block_commits(&self) -> PgConnection {
        self.block("SELECT pg_advisory_lock(2)").await
    }

    async fn block(&self, statement: &'static str) -> PgConnection {
        let mut connection = PgConnection::connect(&self.server.url()).await.unwrap();
        connection.execute(statement).await.unwrap();
        connection
    }

    pub async fn until_blocked(&self) {
        self.until("SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND objid IN (1, 2))")
            .await;
    }

    pub async fn until(&self, condition: &str) {
        eventually(condition, SOON, async || self.server.sql(condition) == "t").await;
    }
}

pub async fn pool_for(url: &str) -> PgPool {
    let options = PgPoolOptions::new().max_connections(1).test_before_acquire(false);
    // Unset `extra_float_digits`: sqlx sends it by default, and PgBouncer rejects it.
    let url = url.parse::<PgConnectOptions>().unwrap().extra_float_digits(None);
    options.connect_with(url).await.unwrap()
}
