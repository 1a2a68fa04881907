//! A lock's horizon lets searches skip its deleted rows, and hides no other row.

use futures_util::future::join_all;
use lock_test_postgres::PostgresServer;
use lock_tests::{poll_until, spawn};

use crate::support::*;

const HORIZON: &str = "SET search_path = distributed_lock; SELECT horizon_of('lock:a')";

#[tokio::test]
async fn release_moves_horizon_past_no_holder_and_no_waiter() {
    let server = PostgresServer::start();
    let (one, other) = (connect(&server.url()).await, connect(&server.url()).await);
    server.sql("CREATE OR REPLACE FUNCTION distributed_lock.release_moves_horizon() RETURNS boolean RETURN true");
    let read = async || one.lock("a").shared().acquire().await.unwrap();
    let (first, second) = (read().await, read().await);
    let mut writer = Box::pin(hold(&other, "a"));
    poll_until(&mut writer, until_waiting(&one, "a", 1)).await;

    first.release().await.unwrap();
    assert_eq!(server.sql("SELECT mode FROM distributed_lock.holder"), "shared");
    assert_eq!(server.sql(HORIZON), second.fence().to_string());
    second.release().await.unwrap();
    let _writer = writer.await;
    assert_eq!(server.sql("SELECT count(*) FROM distributed_lock.waiter"), "0");
    assert!(is_taken(&one, "a").await);
}

#[tokio::test]
async fn grant_of_release_is_visible_after_clock_was_set_back() {
    let server = PostgresServer::start();
    let (one, other) = (connect(&server.url()).await, connect(&server.url()).await);
    server.sql("INSERT INTO distributed_lock.horizon VALUES ('lock:a', 4000000000000000)");
    let (guard, next) = (hold(&one, "a").await, spawn(other.lock("a").wait(LONG).acquire()));
    let grantees = "SELECT count(*) FROM distributed_lock.waiter WHERE grant_terms IS NOT NULL";
    lock_tests::eventually("a release can grant the lock", LONG, async || {
        server.sql(grantees) == "1"
    })
    .await;
    // Set the sequence back inside the release, because a request of the waiter would raise it again.
    server.sql(
        "CREATE FUNCTION set_back() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN PERFORM setval('distributed_lock.fence', 1); RETURN NULL; END $$;
         CREATE TRIGGER set_back AFTER DELETE ON distributed_lock.holder EXECUTE FUNCTION set_back()",
    );
    // A waiter that does not find its row asks again, which would hide the fault from the last check.
    server.sql("ALTER TABLE distributed_lock.holder ADD CHECK (fence >= 4000000000000000)");
    guard.release().await.unwrap();
    let _next = next.await.unwrap().unwrap();
    assert!(is_taken(&one, "a").await);
}

#[tokio::test]
async fn horizon_follows_lock_that_is_always_busy() {
    let server = PostgresServer::start();
    let replicas = [
        connect(&server.url()).await,
        connect(&server.url()).await,
        connect(&server.url()).await,
    ];
    // Otherwise a grant could move it.
    server.sql(
        "CREATE OR REPLACE FUNCTION distributed_lock.is_slow_search(started timestamptz) RETURNS boolean RETURN false",
    );
    let holds = replicas.iter().map(async |locks| {
        loop {
            hold(locks, "a").await.release().await.unwrap();
        }
    });
    let moved = lock_tests::eventually("the horizon moves", LONG / 4, async || {
        tokio::time::sleep(SECOND / 2).await;
        server.sql(HORIZON) != "0"
    });
    poll_until(join_all(holds), moved).await;
}
