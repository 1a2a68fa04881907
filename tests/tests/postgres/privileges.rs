//! A role that lacks a privilege, or cannot see a table's rows, is told so.

use lock_runtime::LockManager;
use lock_runtime::postgres::SCHEMA;
use lock_test_postgres::PostgresServer;
use lock_tests::traces::Traces;
use lock_tests::{TIMEOUT, eventually, poll_until, until_renewed};

use crate::support::*;

/// Returns a server and the URL of a role that has only the guide's privileges.
fn limited_role() -> (PostgresServer, String) {
    let server = PostgresServer::start();
    server.sql("CREATE ROLE limited LOGIN; ALTER DEFAULT PRIVILEGES REVOKE ALL ON ROUTINES FROM PUBLIC");
    server.sql(SCHEMA);
    server.sql(&grants_from_guide());
    let url = server.url().replace("shop@", "limited@");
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
            let text = error.to_string();
            server.sql(text.split('`').find(|part| part.starts_with("GRANT ")).expect(&text));
            demanded.push(privilege);
        }
    }
    // The role now has only what was demanded.
    use_lock(&connect(&url).await).await;
    session(&url, r#"CALL distributed_lock.run('[{"do": "sweep"}]')"#).await;
    assert!(demanded.contains(&"UPDATE ON distributed_lock.fence"));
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
            let once = running.lock("payment").run_once(LONG, async { Ok::<_, ()>(()) });
            assert_says(&once.await.unwrap_err(), &expected);
        }
        server.sql(&format!("CREATE POLICY ours ON {table} TO limited USING (true)"));
    }
    use_lock(&connect(&url).await).await;
    running.queue().counts().await.unwrap();
}
