//! Schema creation, and mixed schema versions during a deploy.

use lock_runtime::LockManager;
use lock_runtime::postgres::SCHEMA;
use lock_test_postgres::TestDatabase;
use lock_tests::{TIMEOUT, eventually, within};

use crate::support::*;

#[tokio::test]
async fn concurrent_first_connects_install_schema_once() {
    for database in [TestDatabase::new(), TestDatabase::pooled()] {
        let replicas = (0..6).map(|_| LockManager::connect(database.url()));
        futures_util::future::try_join_all(replicas).await.unwrap();
        let functions_replaced_later = "SELECT count(*) FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
            WHERE nspname = 'distributed_lock' AND NOT p.xmin = n.xmin";
        assert_eq!(database.sql(functions_replaced_later), "0");
    }
}

#[tokio::test]
async fn limited_role_works_after_documented_grants() {
    let guide = include_str!("../../../lock-runtime/src/guide/postgres.md");
    let grants: String = guide.lines().filter(|line| line.starts_with("GRANT ")).collect();
    each_way_to_own_server(async |server, url| {
        server.sql("CREATE ROLE limited LOGIN");
        let url = url.replace("shop@", "limited@");
        let error = LockManager::connect(&url).await.unwrap_err();
        assert_says(&error, "`distributed-lock schema`");
        assert!(format!("{error:?}").len() < 500, "{error:?}");
        server.sql(SCHEMA);
        let locks = LockManager::connect_lazy(&url).unwrap();
        assert_says(&locks.lock("a").acquire().await.unwrap_err(), "GRANT");
        server.sql(&grants.replace("TO shop", "TO limited"));
        let guard = hold(&locks, "a").await;
        tie(&session(&url, "").await, guard.lease()).await.unwrap();
        guard.release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn reinstall_keeps_locks_without_waiting_for_tied_transaction() {
    each_way(async |fixture| {
        let guard = hold(fixture.manager(), "a").await;
        let transaction = session(fixture.url(), "BEGIN").await;
        tie(&transaction, guard.lease()).await.unwrap();
        sql(&fixture, "UPDATE distributed_lock.version SET version = 0, oldest_client = 0; DROP FUNCTION distributed_lock.conflict");
        assert!(is_taken(&connect(fixture.url()).await, "a").await);
        assert_eq!(sql(&fixture, "TABLE distributed_lock.version"), "1|1");
        guard.release().await.unwrap();
    }).await;
}

#[tokio::test]
async fn newer_schema_is_used_if_compatible_and_never_downgraded() {
    each_way(async |fixture| {
        sql(
            &fixture,
            "UPDATE distributed_lock.version SET version = 99; ALTER TABLE distributed_lock.holder ADD note text",
        );
        assert!(!is_taken(&connect(fixture.url()).await, "a").await);
        session(fixture.url(), "")
            .await
            .batch_execute(SCHEMA)
            .await
            .unwrap_err();
        assert_eq!(
            sql(
                &fixture,
                "UPDATE distributed_lock.version SET oldest_client = 99 RETURNING version"
            ),
            "99"
        );
        assert_says(
            &LockManager::connect(fixture.url()).await.unwrap_err(),
            "update lock-runtime",
        );
    })
    .await;
}

#[tokio::test]
async fn dropped_schema_is_recreated_and_leases_are_lost() {
    each_way(async |fixture| {
        let old = hold(fixture.manager(), "a").await;
        sql(
            &fixture,
            "ALTER SCHEMA distributed_lock RENAME TO gone; COMMIT; DROP SCHEMA gone CASCADE",
        );
        assert!(hold(fixture.manager(), "a").await.fence() > old.fence());
        within(TIMEOUT, "the loss", old.lease().lost()).await;
    })
    .await;
}

#[tokio::test]
async fn sweep_deletes_expired_holders_waiters_and_results() {
    each_way(async |fixture| {
        sql(&fixture, "SET search_path = distributed_lock;
             INSERT INTO holder VALUES ('old', gen_random_uuid(), '', 'exclusive', 1, 1, false, 'yesterday');
             INSERT INTO holder SELECT n, token, value, mode, 1, 1, true, until FROM holder, generate_series(1, 700) n;
             INSERT INTO expiring_value SELECT 'result', n, '', 'yesterday' FROM generate_series(1, 5000) n;
             INSERT INTO waiter VALUES ('old', gen_random_uuid(), '', 'exclusive', 1, 1, 'yesterday', NULL, 0, '1 s');
             INSERT INTO expiring_value VALUES ('result', 'old', '', 'yesterday'), ('result', 'valid', '', 'infinity')");
        hold(fixture.manager(), "a").await.release().await.unwrap();
        let rows = "SET search_path = distributed_lock; SELECT name FROM holder UNION SELECT name FROM waiter UNION SELECT key FROM expiring_value";
        eventually("the sweep", TIMEOUT, async || sql(&fixture, rows) == "valid").await;
    }).await;
}

#[tokio::test]
async fn locks_work_after_schema_only_restore() {
    let database = TestDatabase::new();
    drop(connect(&database.url()).await);
    database.sql("TRUNCATE distributed_lock.version, distributed_lock.namespace");
    drop(hold(&connect(&database.url()).await, "a").await);
}
