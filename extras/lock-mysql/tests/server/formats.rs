//! What one version stores, the next one must read, and write in the same way. If a test here
//! fails, follow "Changing a format" in CONTRIBUTING.md. `tests/formats` pins the keys and
//! values that a store is given.

use lock_runtime::Fence;
use lock_runtime::store::LockStore;
use lock_tests::mysql::MySqlServer;

use crate::{TTL, connect, sql};

#[tokio::test]
async fn rows_are_reproduced() {
    let server = MySqlServer::start();
    let store = connect(&server.url()).await;
    let fence = store.try_acquire("held", "token", TTL).await.unwrap().unwrap();
    assert!(
        store
            .compare_and_set("result", None, Some(("value", TTL)))
            .await
            .unwrap()
    );

    // Times and fencing tokens are microseconds since 1970.
    let expires_after_ttl = "expires / 1e6 - UNIX_TIMESTAMP() BETWEEN 300 AND 601";
    for row in [
        format!("distributed_lock_locks WHERE (name, token, fence) = ('held', 'token', {fence})"),
        "distributed_lock_locks WHERE ABS(fence / 1e6 - UNIX_TIMESTAMP()) < 300".to_owned(),
        "distributed_lock_values WHERE (name, value) = ('result', 'value')".to_owned(),
    ] {
        let count = format!("SELECT COUNT(*) FROM {row} AND {expires_after_ttl}");
        assert_eq!(sql(&server, &count).await, 1, "{row}");
    }
}

#[tokio::test]
async fn rows_are_read() {
    let server = MySqlServer::start();
    let store = connect(&server.url()).await;
    let rows = "SET @now = UNIX_TIMESTAMP() * 1000000;
        INSERT INTO distributed_lock_locks (name, token, fence, expires) VALUES
            ('held', 'token', 17e14, 4e15), ('expired', 'token', 3e15, @now), ('released', NULL, 3e15, @now);
        INSERT INTO distributed_lock_values (name, value, expires) VALUES ('result', 'value', 4e15)";
    sql(&server, rows).await;

    assert_eq!(store.try_acquire("held", "other", TTL).await.unwrap(), None);
    for key in ["expired", "released"] {
        let fence = store.try_acquire(key, "other", TTL).await.unwrap();
        assert!(fence > Some(Fence::new(3_000_000_000_000_000)), "{key}");
    }
    assert_eq!(store.get("result").await.unwrap().as_deref(), Some("value"));
}
