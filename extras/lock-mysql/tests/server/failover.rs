//! A primary that is demoted, or whose commits stall.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::store::LockStore;
use lock_tests::mysql::{MySqlServer, stall_commits, url};
use lock_tests::{Proxy, eventually, poll_until};

use crate::{TTL, connect, sql};

/// The user has all privileges, so the server would let it write.
#[tokio::test]
async fn demoted_primary_grants_and_answers_nothing() {
    let server = MySqlServer::start();
    let rows = "SELECT (SELECT SUM(expires) FROM distributed_lock_locks) + SUM(expires) FROM distributed_lock_values";
    for request in 0..13 {
        let store = connect(&server.url()).await;
        store.try_acquire("held", "token", TTL).await.unwrap();
        store.compare_and_set("held", None, Some(("old", TTL))).await.unwrap();
        let before = sql(&server, &format!("SET GLOBAL read_only = ON; {rows}")).await;
        let error = match request {
            0 => store.try_acquire("free", "token", TTL).await.err(),
            1 => store.try_acquire("held", "other", TTL).await.err(),
            2 => store.renew("held", "token", TTL).await.err(),
            3 => store.renew("free", "token", TTL).await.err(),
            4 => store.release("held", "token").await.err(),
            5 => store.inspect("free").await.err(),
            6 => store.list("free", None).await.err(),
            7 => store.get("free").await.err(),
            8 => store.compare_and_set("free", None, Some(("new", TTL))).await.err(),
            9 => store.compare_and_set("held", Some("old"), None).await.err(),
            10 => store.compare_and_set("free", Some("old"), None).await.err(),
            11 => store.renew("held", "other", TTL).await.err(),
            _ => store.now().await.err(),
        };
        let error = error.unwrap_or_else(|| panic!("request {request} was answered"));
        assert!(
            !error.is_permanent() && error.to_string().contains("the primary"),
            "{error}"
        );
        assert_eq!(
            sql(&server, &format!("SET GLOBAL read_only = OFF; {rows}")).await,
            before
        );
    }
}

#[tokio::test]
async fn reader_moves_to_new_primary() {
    let [old, new] = [(); 2].map(|()| MySqlServer::start());
    let proxy = Proxy::to_port(old.port());
    let store = connect(&url(proxy.port())).await;
    join_all((0..100).map(|_| store.now())).await;
    sql(&old, "SET GLOBAL read_only = ON").await;
    proxy.lead_to_port(new.port());
    connect(&new.url())
        .await
        .try_acquire("key", "token", TTL)
        .await
        .unwrap();
    store.inspect("key").await.unwrap_err();
    assert!(store.inspect("key").await.unwrap().is_some());
}

#[tokio::test]
async fn stalled_commits_keep_at_most_16_sessions_until_a_failover() {
    let (old, new) = (MySqlServer::start_with_binlog(), MySqlServer::start());
    sql(&old, "CREATE USER shop; GRANT ALL ON test.* TO shop").await;
    sql(&new, "CREATE USER shop; GRANT ALL ON test.* TO shop").await;
    connect(&new.url()).await;
    let proxy = Proxy::to_port(old.port());
    let store = connect(&url(proxy.port()).replace("tester", "shop")).await;
    sql(&old, &stall_commits(true)).await;
    let (explained, granted) = (Cell::new(0), Cell::new(0));
    let caller = async |_| loop {
        match store.try_acquire(&fastrand::u64(..).to_string(), "token", TTL).await {
            Ok(_) => granted.set(granted.get() + 1),
            Err(error) => explained.set(explained.get() + u32::from(error.to_string().contains("semi-synchronous"))),
        }
    };
    let failover = async {
        let (sessions, limit) = (
            "SELECT COUNT(*) FROM information_schema.processlist WHERE user = 'shop'",
            TTL / 5,
        );
        eventually("errors that name the stall", limit, async || {
            assert!(sql(&old, sessions).await <= 16);
            tokio::time::sleep(Duration::from_millis(200)).await;
            explained.get() > 200
        })
        .await;
        assert_eq!(granted.get(), 0);
        proxy.lead_to_port(new.port());
        eventually("a grant of the new primary", limit, async || granted.get() > 0).await;
    };
    poll_until(join_all((0..40).map(caller)), failover).await;
}
