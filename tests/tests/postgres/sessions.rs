//! The manager's sessions do not disturb those of the application.

use lock_runtime::LockManager;
use lock_test_postgres::{PgBouncer, PostgresServer, TestDatabase};
use lock_tests::traces::Traces;

use crate::support::*;

const SERIALIZABLE: &str = "ALTER ROLE shop SET default_transaction_isolation = 'serializable'";

#[tokio::test]
async fn direct_sessions_begin_no_serializable_transactions() {
    let server = PostgresServer::start();
    server.sql(SERIALIZABLE);
    let locks = connect(&server.url()).await;
    server.sql(
        "SET ROLE shop; CREATE TABLE levels (request text, level text);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
            INSERT INTO public.levels VALUES (TG_OP, current_setting('default_transaction_isolation')); RETURN NULL;
        END$$;
        CREATE TRIGGER note AFTER INSERT OR UPDATE ON distributed_lock.holder FOR EACH ROW EXECUTE FUNCTION note()",
    );
    // Acquires and renewals have different sessions, and one of them has installed the schema.
    hold(&locks, "a").await.extend().await.unwrap();
    assert_eq!(
        server.sql("SELECT DISTINCT * FROM levels ORDER BY 1"),
        "INSERT|read committed\nUPDATE|read committed"
    );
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
