//! The manager's sessions do not disturb those of the application.

use lock_runtime::LockManager;
use lock_test_postgres::{PgBouncer, PostgresServer, TestDatabase};
use lock_tests::traces::Traces;

use crate::support::*;

const SERIALIZABLE: &str = "ALTER ROLE shop SET default_transaction_isolation = 'serializable'";

#[tokio::test]
async fn lock_requests_fail_no_serializable_transaction() {
    let mut server = PostgresServer::start();
    server.sql(&format!(
        "{SERIALIZABLE}; SET ROLE shop; CREATE TABLE x AS SELECT 0 n; CREATE TABLE y AS SELECT 0 n"
    ));
    // The server has room to track ten serializable transactions for each connection.
    server.set("max_connections", "20");
    let (url, locks) = (server.url(), connect(&server.url()).await);
    let application = session(&url, "BEGIN; SELECT 1").await;
    // The server tracks a read-only transaction only if one that may write is already open.
    let _report = session(&url, "BEGIN READ ONLY; TABLE y").await;
    session(&url, "UPDATE x SET n = 1").await;
    for _ in 0..400 {
        hold(&locks, "a").await.release().await.unwrap();
    }
    // These three transactions have a serial order, which the server sees while it tracks them.
    application
        .batch_execute("TABLE x; UPDATE y SET n = 1; COMMIT")
        .await
        .unwrap();
}

#[tokio::test]
async fn serializable_default_behind_pooler_is_left_alone_and_reported_once() {
    let (traces, server) = (Traces::of_process(), PostgresServer::start());
    server.sql(SERIALIZABLE);
    let pooler = PgBouncer::to(&server);
    let warnings = || traces.events(|event| event.is_warning() && event.fields.say("default_transaction_isolation"));
    drop(hold(&connect(&server.url()).await, "a").await);
    assert_eq!(warnings().len(), 0);
    drop(hold(&connect(&pooler.url()).await, "b").await);
    assert_eq!(warnings().len(), 1);
    let cure = GUIDE
        .split('`')
        .find(|part| part.starts_with("ALTER ROLE locks"))
        .unwrap();
    let advised = printed(&warnings()[0].fields.get("message"), "ALTER ROLE ");
    assert_eq!(advised.replace('…', "locks"), cure);
    server.sql("CREATE ROLE limited LOGIN IN ROLE shop; ALTER DATABASE shop SET default_transaction_isolation = 'serializable'");
    server.sql(&cure.replace("locks", "limited"));
    drop(hold(&connect(&pooler.url().replace("shop@", "limited@")).await, "c").await);
    assert_eq!(warnings().len(), 1);
    let application = session(&pooler.url(), "").await;
    for _ in 0..10 {
        let level = application.query_typed_one("SHOW transaction_isolation", &[]).await;
        assert_eq!(level.unwrap().get::<_, &str>(0), "serializable");
    }
}

#[tokio::test]
async fn pooled_sessions_keep_their_settings() {
    let database = TestDatabase::pooled();
    // Open transactions make the pooler open as many sessions, which the manager then gets.
    let mut clients = Vec::new();
    for _ in 0..5 {
        clients.push(session(&database.url(), "BEGIN; SET search_path = shop").await);
    }
    for client in &clients {
        client.batch_execute("COMMIT").await.unwrap();
    }
    hold(&connect(&database.url()).await, "a")
        .await
        .release()
        .await
        .unwrap();
    for client in &clients {
        client.batch_execute("BEGIN").await.unwrap();
        let path = client.query_typed_one("SHOW search_path", &[]).await.unwrap();
        assert_eq!(path.get::<_, &str>(0), "shop");
    }
}

#[tokio::test]
async fn pglite_is_refused_before_anything_is_changed() {
    let database = TestDatabase::new();
    // This is the reply of PGlite 0.6.3, which needs Node.js.
    database.sql(
        "CREATE FUNCTION version() RETURNS text RETURN 'PostgreSQL 19.0 (PGlite 0.6.3) on wasm32-unknown-emscripten'",
    );
    let url = database.url() + "?options=-csearch_path%3Dpublic,pg_catalog";
    assert_says(&LockManager::connect(url).await.unwrap_err(), "PGlite");
    assert_eq!(database.sql("SELECT to_regnamespace('distributed_lock')"), "");
}
