//! What a manager costs the server, counted.

use futures_util::future::join_all;
use lock_test_postgres::{PostgresServer, TestDatabase};
use lock_tests::{Proxy, eventually, spawn};

use crate::support::*;

#[tokio::test]
async fn many_calls_share_five_connections_and_their_statements() {
    let database = TestDatabase::new();
    let proxy = Proxy::to_port(database.port());
    let locks = connect(&database.url_at(proxy.port())).await;
    assert_eq!(proxy.connections(), 2);
    join_all((0..200).map(async |id| drop(hold(&locks, &(id % 190).to_string()).await))).await;
    locks.queue().purge(LONG).await.unwrap();
    let connections = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'distributed-lock'";
    eventually("five connections", SOON, async || database.sql(connections) == "5").await;
    assert!(proxy.requests_with("CALL") < 200);
    locks.shutdown(SOON).await;
    eventually("no connections", SOON, async || database.sql(connections) == "0").await;
}

#[tokio::test]
async fn waiters_and_refused_calls_write_nothing() {
    let mut server = PostgresServer::start();
    server.set("autovacuum", "off");
    let proxy = Proxy::to_port(server.port());
    let locks = connect(&format!("postgres://shop@127.0.0.1:{}/shop", proxy.port())).await;
    let _guard = hold(&locks, "a").await;
    for locks in vec![locks.clone(); 100] {
        spawn(async move { hold(&locks, "a").await });
    }
    until_waiting(&locks, "a", 100).await;
    // Only a transaction that writes, or locks a row, gets an id.
    let next_id = || server.sql("SELECT pg_snapshot_xmax(pg_current_snapshot())");
    let (before, requests) = (next_id(), proxy.requests_with("CALL"));
    assert!(is_taken(&locks, "a").await);
    eventually("the waiters ask again", SOON, async || {
        proxy.requests_with("CALL") > requests + 8
    })
    .await;
    assert_eq!(next_id(), before);
}

#[tokio::test]
async fn a_call_with_too_many_keys_is_refused_before_it_is_sent() {
    let locks = lock_runtime::LockManager::connect_lazy("postgres://127.0.0.1:1").unwrap();
    let keys = (0..1_001).map(|id| id.to_string());
    assert_says(&locks.lock_all(keys).acquire().await.unwrap_err(), "at most 1000 keys");
}
