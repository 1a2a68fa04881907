//! Schema creation, and mixed schema versions during a deploy.

use lock_runtime::LockManager;
use lock_runtime::postgres::SCHEMA;
use lock_test_postgres::{TestDatabase, in_schema};
use lock_tests::{TIMEOUT, eventually};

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
    each_way_to_own_server(async |server, url| {
        server.sql("CREATE ROLE limited LOGIN");
        let url = url.replace("shop@", "limited@");
        let error = LockManager::connect(&url).await.unwrap_err();
        assert_says(&error, "`distributed-lock schema`");
        assert!(format!("{error:?}").len() < 500, "{error:?}");
        server.sql(SCHEMA);
        let locks = LockManager::connect_lazy(&url).unwrap();
        let denied = locks.lock("a").acquire().await.unwrap_err();
        assert_says(&denied, "GRANT");
        for error in [error, denied] {
            assert!(error.is_unavailable(), "{error:?}");
            assert_eq!((error.http_status(), error.retry_after()), (500, None), "{error:?}");
        }
        server.sql(&grants_from_guide());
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
        let version = sql(&fixture, "TABLE distributed_lock.version");
        sql(
            &fixture,
            "DELETE FROM distributed_lock.version; DROP FUNCTION distributed_lock.conflict",
        );
        assert!(is_taken(&connect(fixture.url()).await, "a").await);
        assert_eq!(sql(&fixture, "TABLE distributed_lock.version"), version);
        guard.release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn newer_schema_is_used_if_compatible_and_never_downgraded() {
    each_way(async |fixture| {
        sql(
            &fixture,
            "UPDATE distributed_lock.version SET version = 99; ALTER TABLE distributed_lock.holder ADD note text",
        );
        assert!(!is_taken(&connect(fixture.url()).await, "a").await);
        let owner = session(fixture.url(), SCHEMA).await;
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
        let by_hand = owner.batch_execute(&in_schema(SCHEMA)).await.unwrap_err();
        assert_says(&by_hand.as_db_error().unwrap().message(), "newer than this script");
    })
    .await;
}

#[tokio::test]
async fn schema_without_migration_is_refused() {
    let database = TestDatabase::new();
    session(&database.url(), SCHEMA).await;
    database.sql("UPDATE distributed_lock.version SET version = 1, oldest_client = 1");
    let error = LockManager::connect(database.url()).await.unwrap_err();
    assert_eq!(error.retry_after(), None);
    assert_eq!(database.sql("SELECT version FROM distributed_lock.version"), "1");
    session(&database.url(), &printed(&error, "DROP SCHEMA ")).await;
    drop(hold(&connect(&database.url()).await, "a").await);
}

#[tokio::test]
async fn upgrade_removes_only_what_served_older_clients() {
    let database = TestDatabase::new();
    session(&database.url(), SCHEMA).await;
    database.sql(
        "SET search_path = distributed_lock; UPDATE version SET version = 16, oldest_client = 11;
        CREATE PROCEDURE run(INOUT batch text) LANGUAGE plpgsql AS 'BEGIN END';
        CREATE FUNCTION added_by_operator() RETURNS integer RETURN 7;
        INSERT INTO expiring_value VALUES ('idle lock:', 'old', '', 'infinity'),
            ('idle lock:', 'new', '500', 'infinity'), ('job retry', 'other', '', 'infinity')",
    );
    connect(&database.url()).await;
    let query = |query| database.sql(&format!("SET search_path = distributed_lock; {query}"));
    assert_eq!(query("SELECT oldest_client FROM version"), "41");
    assert_eq!(query("SELECT to_regprocedure('run(text)'), added_by_operator()"), "|7");
    assert_eq!(query("SELECT key FROM expiring_value ORDER BY key"), "new\nother");
}

#[tokio::test]
async fn script_repairs_function_with_unexpected_result() {
    let database = TestDatabase::new();
    let locks = connect(&database.url()).await;
    let header = database.sql("SELECT pg_get_function_arguments('distributed_lock.inspect'::regproc)");
    database.sql(&format!(
        "CREATE OR REPLACE FUNCTION distributed_lock.inspect({header}) RETURNS jsonb RETURN '7'::jsonb"
    ));
    assert_says(
        &locks.inspect("a").await.unwrap_err(),
        "`lock_runtime::postgres::SCHEMA`",
    );
    session(&database.url(), SCHEMA).await;
    assert!(locks.inspect("a").await.unwrap().is_none());
}

/// The name is that of a schedule with the longest key and namespace, if both consist of NUL.
#[tokio::test]
async fn name_that_is_too_long_for_notification_fails_no_batch() {
    let database = TestDatabase::new();
    let client = session(&database.url(), SCHEMA).await;
    let name = r"\u00010".repeat(1_024 + 256);
    let request = format!(
        r#"{{"do":"write_record","names":["{name}"],"kind":"attempt","number":1,"text":"","retention_ms":1000,"ends_run":true}}"#
    );
    let batch = format!("CALL distributed_lock.run('[{request}]', 7)");
    client.batch_execute(&in_schema(&batch)).await.unwrap();
}

#[tokio::test]
async fn script_keeps_lock_timeout_of_its_transaction() {
    let database = TestDatabase::new();
    let owner = session(
        &database.url(),
        &format!("BEGIN; SET LOCAL lock_timeout = '7s'; {SCHEMA}"),
    )
    .await;
    let row = owner.query_one("SHOW lock_timeout", &[]).await.unwrap();
    assert_eq!(row.get::<_, &str>(0), "7s");
}

#[tokio::test]
async fn running_manager_does_not_create_schema_that_has_gone() {
    each_way(async |fixture| {
        let locks = fixture.manager();
        let old = hold(locks, "a").await;
        sql(
            &fixture,
            "ALTER SCHEMA distributed_lock RENAME TO gone; COMMIT; DROP SCHEMA gone CASCADE",
        );
        // The first calls meet the sessions that were open.
        eventually("a login finds the schema gone", TIMEOUT, async || {
            let error = locks.lock("b").try_acquire().await.unwrap_err().to_string();
            error.contains("is gone") && error.contains(&in_schema("postgres::SCHEMA`"))
        })
        .await;
        assert_eq!(sql(&fixture, "SELECT to_regnamespace('distributed_lock')"), "");
        session(fixture.url(), SCHEMA).await;
        // A login that began before the repair may still fail a call.
        eventually("calls work again", TIMEOUT, async || locks.inspect("a").await.is_ok()).await;
        assert!(hold(locks, "a").await.fence() > old.fence());
        assert!(old.extend().await.unwrap_err().is_lost());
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
async fn old_and_new_managers_work_after_tables_are_emptied() {
    let database = TestDatabase::new();
    let old = connect(&database.url()).await;
    let mut guard = hold(&old, "a").await;
    for is_new in [false, true] {
        database.sql("SET search_path = distributed_lock; TRUNCATE version, namespace, holder, waiter, horizon, expiring_value, job");
        assert!(guard.extend().await.unwrap_err().lost_reason().is_some());
        let locks = if is_new {
            connect(&database.url()).await
        } else {
            old.clone()
        };
        let next = hold(&locks, "a").await;
        assert!(next.fence() > guard.fence());
        guard = next;
    }
}

#[tokio::test]
async fn added_routine_gets_the_owner_and_permissions_of_the_others() {
    let database = TestDatabase::new();
    session(&database.url(), SCHEMA).await;
    database
        .sql("DROP FUNCTION distributed_lock.poll_jobs; ALTER DEFAULT PRIVILEGES REVOKE ALL ON ROUTINES FROM PUBLIC");
    session(&database.url().replace("shop@", "postgres@"), SCHEMA).await;
    let added = "SELECT proowner::regrole, has_function_privilege('public', oid, 'execute') FROM pg_proc WHERE proname = 'poll_jobs'";
    assert_eq!(database.sql(added), "shop|t");
}
