//! A role that lacks a privilege, or cannot see a table's rows, is told so.

use lock_runtime::jobs::{JobOutcome, PreparedJob};
use lock_runtime::postgres::SCHEMA;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::{PostgresServer, TestDatabase, in_schema};
use lock_tests::traces::Traces;
use lock_tests::{TIMEOUT, eventually, poll_until, until_renewed, within};
use tokio_postgres::types::Type;

use crate::support::*;

/// Returns a server with the schema, and the URL of a role that has no privileges.
fn new_role() -> (PostgresServer, String) {
    let server = PostgresServer::start();
    server.sql("CREATE ROLE limited LOGIN; ALTER DEFAULT PRIVILEGES REVOKE ALL ON ROUTINES FROM PUBLIC");
    server.sql(SCHEMA);
    let url = server.url().replace("shop@", "limited@");
    (server, url)
}

/// Like [`new_role`], with the guide's privileges.
fn limited_role() -> (PostgresServer, String) {
    let (server, url) = new_role();
    server.sql(&grants_from_guide());
    (server, url)
}

/// Acquires, waits, renews and releases.
async fn use_lock(locks: &LockManager) {
    let guard = locks.lock("a").renew_every(SECOND / 50).acquire().await.unwrap();
    let mut next = Box::pin(locks.lock("a").shared().wait(TIMEOUT).acquire());
    poll_until(&mut next, until_waiting(locks, "a", 1)).await;
    until_renewed(guard.lease()).await;
    guard.release().await.unwrap();
    next.await.unwrap().release().await.unwrap();
}

#[distributed_lock(key = "granted", on_conflict = "queue", manager = locks)]
async fn job(#[state] locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

/// Uses a lock, a cached result, a tie, a job and a schedule.
async fn use_everything(url: &str) {
    let locks = connect(url).await;
    use_lock(&locks).await;

    for receipt in [1, 2] {
        let paid = locks
            .lock("payment")
            .fingerprint(())
            .run_once(LONG, async { Ok::<_, ()>(receipt) });
        assert_eq!(paid.await.unwrap(), Ok(1));
    }

    let guard = hold(&locks, "tied").await;
    let transaction = session(url, "BEGIN").await;
    tie(&transaction, guard.lease()).await.unwrap();
    let job = PreparedJob::new(job(&locks)).unwrap();
    let enqueued = transaction
        .query_typed(&in_schema(PreparedJob::SQL), &[(&job.value(), Type::TEXT)])
        .await;
    enqueued.unwrap();
    guard.release().await.unwrap();
    assert!(is_taken(&locks, "tied").await);
    transaction.batch_execute("COMMIT").await.unwrap();
    let done = async { assert_eq!(locks.queue().wait(job.id()).await.unwrap(), JobOutcome::Done) };
    let worker = locks.worker().state(locks.clone());
    within(TIMEOUT, "the job", worker.run_until(done)).await.unwrap();

    let application = session(url, "").await;
    let records = "SELECT count(*) FROM distributed_lock.expiring_value WHERE key LIKE '%report%'";
    let recorded = eventually("the schedule's record", TIMEOUT, async || {
        application
            .query_one(&in_schema(records), &[])
            .await
            .unwrap()
            .get::<_, i64>(0)
            > 0
    });
    let schedule = locks.schedule("report").every(SECOND, async |_| Ok::<_, LockError>(()));
    poll_until(&mut Box::pin(schedule), recorded).await;
}

#[tokio::test]
async fn printed_grants_are_those_of_guide() {
    let (server, url) = limited_role();
    server.sql("REVOKE INSERT ON distributed_lock.holder FROM limited");
    let error = LockManager::connect(&url).await.unwrap_err();
    assert_says(&error, "INSERT on distributed_lock.holder");
    assert_eq!(printed(&error, "GRANT ").replace("; ", ";"), grants_from_guide());
}

#[tokio::test]
async fn printed_grants_are_enough_for_everything() {
    let (server, _) = new_role();
    // This name needs quotes.
    server.sql(r#"CREATE ROLE "Web-1" LOGIN; REVOKE SELECT ON pg_locks, pg_stat_activity FROM PUBLIC"#);
    let url = server.url().replace("shop@", "Web-1@");
    server.sql(&printed(&LockManager::connect(&url).await.unwrap_err(), "GRANT "));
    use_everything(&url).await;
}

#[tokio::test]
async fn printed_cure_for_row_level_security_is_enough_for_everything() {
    let (server, url) = limited_role();
    server.sql(&server.sql(
        "SELECT format('ALTER TABLE distributed_lock.%s ENABLE ROW LEVEL SECURITY;', tablename)
        FROM pg_tables WHERE schemaname = 'distributed_lock'",
    ));
    server.sql(&printed(&LockManager::connect(&url).await.unwrap_err(), "ALTER TABLE "));
    use_everything(&url).await;
}

#[tokio::test]
async fn check_that_cannot_run_refuses_nobody_and_stops_no_other_check() {
    let (server, url) = new_role();
    // This hides `pg_proc` and `pg_policy`, which only the checks read.
    server.sql("REVOKE SELECT ON ALL TABLES IN SCHEMA pg_catalog FROM PUBLIC");
    server.sql("GRANT SELECT ON pg_class, pg_namespace TO PUBLIC");
    server.sql(&printed(&LockManager::connect(&url).await.unwrap_err(), "GRANT "));
    use_everything(&url).await;
}

#[tokio::test]
async fn hidden_catalog_that_is_needed_is_not_blamed_on_grants_of_guide() {
    let server = PostgresServer::start();
    // The first is needed to install the schema, and the second to log in.
    for table in ["pg_proc", "pg_class"] {
        server.sql(&format!("REVOKE SELECT ON {table} FROM PUBLIC"));
        let error = LockManager::connect(server.url()).await.unwrap_err();
        assert_says(&error, table);
        assert_says(&error, "superuser");
        assert!(!error.to_string().contains("GRANT statements"), "{error}");
        server.sql(&format!("GRANT SELECT ON {table} TO shop"));
        connect(&server.url()).await;
    }
}

#[tokio::test]
async fn each_privilege_is_either_demanded_or_not_needed_for_locks() {
    let (server, url) = limited_role();
    server.sql("CREATE OR REPLACE FUNCTION distributed_lock.release_moves_horizon() RETURNS boolean RETURN true");
    // Some administrators hide these views.
    let views = "SELECT ON pg_locks, pg_stat_activity";
    server.sql(&format!("REVOKE {views} FROM PUBLIC; GRANT {views} TO limited"));
    let of_relations = server.sql(
        "SELECT privilege_type || ' ON ' || oid::regclass FROM pg_class, aclexplode(relacl) WHERE grantee = 'limited'::regrole",
    );
    let others = [
        "USAGE ON SCHEMA distributed_lock",
        "EXECUTE ON FUNCTION distributed_lock.renew",
    ];
    let mut demanded = Vec::new();
    for privilege in of_relations.lines().chain(others) {
        server.sql(&format!("REVOKE {privilege} FROM limited"));
        if let Err(error) = LockManager::connect(&url).await {
            assert_says(&error, "cannot take a lock");
            server.sql(&format!("GRANT {privilege} TO limited"));
            demanded.push(privilege);
        }
    }
    // The role now has only what was demanded.
    use_lock(&connect(&url).await).await;
    let sweep = r#"CALL distributed_lock.run('[{"do": "sweep", "from": "-infinity"}]', 7)"#;
    session(&url, sweep).await;
    assert!(demanded.contains(&&*in_schema("UPDATE ON distributed_lock.fence")));
    assert!(demanded.contains(&"SELECT ON pg_locks"));
    assert!(
        !demanded.iter().any(|privilege| privilege.contains(".job")),
        "{demanded:?}"
    );
}

#[tokio::test]
async fn row_level_security_without_policy_for_role_is_named() {
    let (traces, (server, url)) = (Traces::of_process(), limited_role());
    let running = connect(&url).await;
    for name in server
        .sql("SELECT tablename FROM pg_tables WHERE schemaname = 'distributed_lock'")
        .lines()
    {
        let table = format!("distributed_lock.{name}");
        server.sql(&format!(
            "ALTER TABLE {table} ENABLE ROW LEVEL SECURITY; CREATE POLICY theirs ON {table} TO shop USING (true)"
        ));
        server.sql(&format!("CREATE POLICY blind ON {table} FOR INSERT WITH CHECK (true)"));
        let expected = format!("row-level security hides all rows of {table}");
        let first_use = async { LockManager::connect(&url).await?.queue().counts().await };
        assert_says(&first_use.await.unwrap_err(), &expected);
        if name == "job" {
            let logged = eventually("the worker's warning", TIMEOUT, async || {
                !traces.warnings(&expected).is_empty()
            });
            running.worker().run_until(logged).await.unwrap();
        } else if name == "expiring_value" {
            let once = running
                .lock("payment")
                .fingerprint(())
                .run_once(LONG, async { Ok::<_, ()>(()) });
            assert_says(&once.await.unwrap_err(), &expected);
        }
        server.sql(&format!("CREATE POLICY ours ON {table} TO limited USING (true)"));
    }
    use_lock(&connect(&url).await).await;
    running.queue().counts().await.unwrap();
}

#[tokio::test]
async fn permission_that_running_manager_loses_is_no_reason_to_retry() {
    let database = TestDatabase::new();
    let locks = connect(&database.url()).await;
    let guard = hold(&locks, "a").await;
    database.sql("REVOKE ALL ON distributed_lock.holder, distributed_lock.job FROM shop");
    let errors = [
        locks.lock("b").acquire().await.unwrap_err(),
        locks.inspect("a").await.unwrap_err(),
        guard.extend().await.unwrap_err(),
        locks.queue().counts().await.unwrap_err(),
    ];
    for error in errors {
        assert!(error.is_unavailable(), "{error:?}");
        assert_eq!((error.http_status(), error.retry_after()), (500, None), "{error:?}");
    }
}
