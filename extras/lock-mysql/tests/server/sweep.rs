//! The tables shrink again. These tests make rows older, instead of waiting.

use futures_util::{StreamExt, stream};
use lock_runtime::store::LockStore;
use lock_tests::mysql::MySqlServer;
use lock_tests::{TIMEOUT, eventually};

use crate::{TTL, connect, sql};

const TWO_MINUTES_LATER: &str =
    "UPDATE distributed_lock_locks SET fence = fence - 120000000, expires = expires - 120000000;
    UPDATE distributed_lock_values SET expires = expires - 120000000";
const ROWS: &str = "SELECT (SELECT COUNT(*) FROM distributed_lock_locks) + COUNT(*) FROM distributed_lock_values";

async fn sweep_all(server: &MySqlServer, url: &str) {
    let store = connect(url).await;
    store.now().await.unwrap();
    eventually("no rows", TIMEOUT, async || sql(server, ROWS).await == 0).await;
}

#[tokio::test]
async fn old_rows_are_deleted_after_the_first_request() {
    let server = MySqlServer::start();
    let store = connect(&server.url()).await;
    let write = async |key: String, ttl| {
        store.try_acquire(&key, "token", ttl).await.unwrap();
        store.compare_and_set(&key, None, Some(("value", ttl))).await.unwrap();
    };
    write("live".to_owned(), TTL).await;
    stream::iter(0..1_100)
        .for_each_concurrent(32, |number| write(format!("key:{number}"), TTL / 60))
        .await;
    store.release("key:0", "token").await.unwrap();
    drop(store);
    sql(&server, TWO_MINUTES_LATER).await;

    let store = connect(&server.url()).await;
    assert_eq!(sql(&server, ROWS).await, 2 * 1_101, "`connect` has written");
    store.now().await.unwrap();
    eventually("only the live rows", TIMEOUT, async || sql(&server, ROWS).await == 2).await;
    assert!(store.inspect("live").await.unwrap().is_some() && store.get("live").await.unwrap().is_some());
}

#[tokio::test]
async fn fencing_token_of_a_deleted_key_increases_despite_the_clock() {
    let server = MySqlServer::start();
    let store = connect(&server.url()).await;
    store.try_acquire("key", "first", TTL).await.unwrap();
    store.release("key", "first").await.unwrap();
    let deleted = sql(
        &server,
        &format!("{TWO_MINUTES_LATER}; SELECT fence FROM distributed_lock_locks"),
    )
    .await;
    sweep_all(&server, &server.url()).await;
    // Moving the stored times forward has the same effect as setting the clock back.
    let hour = 3_600_000_000;
    sql(
        &server,
        &format!("UPDATE distributed_lock_state SET least_fence = least_fence + {hour}"),
    )
    .await;
    let fence = store.try_acquire("key", "second", TTL).await.unwrap().unwrap();
    assert!(i64::from(fence) > deleted + hour);
}

#[tokio::test]
async fn emptied_tables_work_and_get_their_state_back() {
    let server = MySqlServer::start();
    let store = connect(&server.url()).await;
    let first = store.try_acquire("key", "first", TTL).await.unwrap();
    let truncate = ["locks", "values", "state"].map(|table| format!("TRUNCATE distributed_lock_{table};"));
    sql(&server, &truncate.concat()).await;
    assert!(store.try_acquire("key", "second", TTL / 60).await.unwrap() > first);
    let user = "CREATE USER shop; GRANT SELECT, INSERT, UPDATE, DELETE ON test.* TO shop";
    sql(&server, &format!("{user}; {TWO_MINUTES_LATER}")).await;
    sweep_all(&server, &server.url().replace("tester", "shop")).await;
    assert!(sql(&server, "SELECT least_fence FROM distributed_lock_state").await > 0);
}
