//! What a manager costs the server, counted.

use futures_util::future::join_all;
use lock_test_postgres::{PostgresServer, TestDatabase};
use lock_tests::{Proxy, eventually};

use crate::support::*;

#[tokio::test]
async fn many_calls_share_four_connections_and_their_statements() {
    let database = TestDatabase::new();
    let proxy = Proxy::to_port(database.port());
    let locks = connect(&database.url_at(proxy.port())).await;
    assert_eq!(proxy.connections(), 2);
    join_all((0..200).map(async |id| drop(hold(&locks, &(id % 190).to_string()).await))).await;
    locks.queue().counts().await.unwrap();
    let connections = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'distributed-lock'";
    eventually("four connections", SOON, async || database.sql(connections) == "4").await;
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
        tokio::spawn(async move { hold(&locks, "a").await });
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
