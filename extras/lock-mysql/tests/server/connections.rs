//! How many messages and connections the store needs, and what happens when a connection fails.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use lock_runtime::store::{LockStore, Ownership};
use lock_tests::mysql::{MySqlServer, url};
use lock_tests::{Proxy, TIMEOUT, eventually, poll_until, until_renewed, within};
use sqlx::{Connection, Executor, MySqlConnection};

use crate::{TTL, connect, manager, sql};

/// Blocks the row of the lock `blocked` until the connection is dropped.
async fn block(server: &MySqlServer) -> MySqlConnection {
    let mut connection = MySqlConnection::connect(&server.url()).await.unwrap();
    let insert = "BEGIN; INSERT INTO distributed_lock_locks VALUES ('blocked', NULL, 0, 0)";
    connection.execute(insert).await.unwrap();
    connection
}

#[tokio::test]
async fn acquire_renew_and_release_are_one_message_each() {
    let server = MySqlServer::start();
    let proxy = Proxy::to_port(server.port());
    let store = connect(&(url(proxy.port()) + "?ssl-mode=disabled")).await;
    store.now().await.unwrap();
    // The header of every command has a zero byte.
    let before = proxy.requests_with("\0");
    assert!(store.try_acquire("key", "first", TTL).await.unwrap().is_some());
    assert!(store.try_acquire("key", "second", TTL).await.unwrap().is_none());
    assert_eq!(store.renew("key", "first", TTL).await.unwrap(), Ownership::Held);
    assert_eq!(store.release("key", "first").await.unwrap(), Ownership::Held);
    assert_eq!(proxy.requests_with("\0") - before, 4);
}

#[tokio::test]
async fn thousand_distant_renewals_share_messages_on_at_most_16_connections() {
    let server = MySqlServer::start();
    let proxy = Proxy::with_rtt(server.port(), Duration::from_millis(40));
    let store = connect(&(url(proxy.port()) + "?ssl-mode=disabled")).await;
    let keys = Vec::from_iter((0..1_000).map(|number| format!("key:{number}")));
    // A busy machine can answer too late, so each request is repeated until it has a reply.
    let acquire = async |key: &String| {
        let is_answered = async || store.try_acquire(key, "token", TTL).await.is_ok();
        eventually("an acquire", TIMEOUT, is_answered).await;
    };
    let renew = async |key: &String| {
        let is_renewed = async || matches!(store.renew(key, "token", TTL).await, Ok(Ownership::Held));
        eventually("a renewal", TIMEOUT, is_renewed).await;
    };
    stream::iter(&keys).for_each_concurrent(128, acquire).await;
    let before = proxy.requests_with("\0");
    join_all(keys.iter().map(renew)).await;
    let messages = proxy.requests_with("\0") - before;
    assert!(messages < keys.len() / 2, "{messages} messages");
    let others = "SELECT COUNT(*) - 1 FROM information_schema.processlist WHERE user = 'tester'";
    assert!(sql(&server, others).await <= 16);
}

#[tokio::test]
async fn renewals_go_first_under_a_connection_limit() {
    let server = MySqlServer::start();
    sql(
        &server,
        "CREATE USER shop WITH MAX_USER_CONNECTIONS 2; GRANT ALL ON test.* TO shop",
    )
    .await;
    let proxy = Proxy::with_rtt(server.port(), Duration::from_millis(40));
    let store = connect(&url(proxy.port()).replace("tester", "shop")).await;
    store.try_acquire("held", "token", TTL).await.unwrap();
    let mut blocker = MySqlConnection::connect(&server.url()).await.unwrap();
    blocker
        .execute("BEGIN; SELECT * FROM distributed_lock_locks FOR UPDATE")
        .await
        .unwrap();
    let answered = Cell::new(0);
    let reads = join_all((0..20_000).map(async |_| {
        store.now().await.unwrap();
        answered.set(answered.get() + 1);
    }));
    let renewal = async {
        eventually("the first reads", TIMEOUT, async || answered.get() > 0).await;
        // This renewal needs a second message, because its row is locked at first.
        let unblock = async {
            let waits = "SELECT COUNT(*) FROM information_schema.processlist WHERE info LIKE 'UPDATE%'";
            eventually("the renewal waits", TIMEOUT, async || sql(&server, waits).await > 0).await;
            blocker.execute("COMMIT").await.unwrap();
        };
        let renew = eventually("a renewal", TIMEOUT, async || {
            store.renew("held", "token", TTL).await.is_ok()
        });
        tokio::join!(unblock, renew);
    };
    tokio::select! {
        () = renewal => {}
        _ = reads => panic!("all reads came first"),
    }
}

#[tokio::test]
async fn busy_replica_leaves_a_session_for_a_quiet_one() {
    let server = MySqlServer::start();
    let limit = "CREATE USER shop WITH MAX_USER_CONNECTIONS 6; GRANT ALL ON test.* TO shop";
    sql(&server, limit).await;
    let [to_quiet, to_busy] = [(); 2].map(|()| Proxy::with_rtt(server.port(), Duration::from_millis(10)));
    let as_shop = |proxy: &Proxy| url(proxy.port()).replace("tester", "shop");
    let (quiet, busy) = (manager(&as_shop(&to_quiet)).await, connect(&as_shop(&to_busy)).await);
    let guard = quiet.lock("held").ttl(Duration::from_secs(9)).acquire().await.unwrap();
    let load = join_all((0..500).map(async |_| {
        loop {
            drop(busy.now().await);
        }
    }));
    poll_until(load, async {
        until_renewed(guard.lease()).await;
        for fault in [Proxy::cut, Proxy::hold_back] {
            fault(&to_quiet);
            until_renewed(guard.lease()).await;
        }
    })
    .await;
}

#[tokio::test]
async fn overlapping_logins_report_their_error() {
    let server = MySqlServer::start();
    let proxy = Proxy::with_rtt(server.port(), Duration::from_millis(150));
    let store = connect(&url(proxy.port())).await;
    sql(&server, "SET GLOBAL read_only = ON").await;
    let renewal = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        store.renew("key", "token", TTL).await
    };
    let (read, renewal) = within(TIMEOUT, "both errors", async { tokio::join!(store.now(), renewal) }).await;
    assert!(read.is_err() && renewal.is_err());
}

#[tokio::test]
async fn blocked_row_is_no_outage() {
    let server = MySqlServer::start();
    let store = connect(&server.url()).await;
    let _blocker = block(&server).await;
    let error = store.try_acquire("blocked", "token", TTL).await.unwrap_err();
    assert!(!error.is_permanent() && !error.is_outage(), "{error}");
}

#[tokio::test]
async fn blocked_row_does_not_delay_other_keys() {
    let server = MySqlServer::start();
    let store = connect(&server.url()).await;
    store.try_acquire("key", "token", TTL).await.unwrap();
    let _blocker = block(&server).await;
    // These take a second each, so a request behind them would wait for minutes.
    let write = async |_| {
        tokio::join!(
            store.try_acquire("blocked", "token", TTL),
            store.renew("blocked", "token", TTL)
        )
    };
    let writes = join_all((0..600).map(write));
    let others = async {
        let blocked = "SELECT COUNT(*) FROM information_schema.processlist WHERE info REGEXP '^(INSERT|UPDATE)'";
        eventually("blocked writes", TIMEOUT, async || sql(&server, blocked).await >= 3).await;
        eventually("a renewal", TIMEOUT, async || {
            store.renew("key", "token", TTL).await.is_ok()
        })
        .await;
        assert!(store.try_acquire("free", "token", TTL).await.unwrap().is_some());
    };
    poll_until(writes, within(TIMEOUT, "the other keys", others)).await;
}

#[tokio::test]
async fn failed_statement_does_not_affect_the_others_in_its_message() {
    let server = MySqlServer::start();
    let store = &connect(&server.url()).await;
    store.try_acquire("held", "other", TTL).await.unwrap();
    let _blocker = block(&server).await;
    let check = async |number| {
        let (key, expected) = match number {
            2 | 50 => ("blocked".to_owned(), None),
            _ if number % 3 == 0 => ("held".to_owned(), Some(false)),
            _ => (format!("free:{number}"), Some(true)),
        };
        let reply = store.try_acquire(&key, "token", TTL).await;
        assert_eq!(reply.as_ref().ok().map(Option::is_some), expected, "{key}: {reply:?}");
    };
    join_all((0..100).map(check)).await;
}

#[tokio::test]
async fn restart_fails_no_later_call_and_keeps_locks() {
    let mut server = MySqlServer::start();
    let locks = manager(&server.url()).await;
    let guard = locks.lock("held").ttl(TTL).acquire().await.unwrap();
    join_all((0..100).map(|number| locks.lock(format!("key:{number}")).run(async {}))).await;
    server.restart();
    let next = locks.lock("next").wait(Duration::ZERO).acquire().await.unwrap();
    assert!(next.fence() > guard.fence());
    assert!(locks.inspect("held").await.unwrap().is_some());
}

#[tokio::test]
async fn lease_survives_closed_and_silent_connections() {
    let server = MySqlServer::start_with(&["--wait-timeout=2"]);
    let proxy = Proxy::to_port(server.port());
    let locks = manager(&url(proxy.port())).await;
    let guard = locks.lock("held").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    for fault in [Proxy::cut, Proxy::hold_back] {
        join_all((0..100).map(|number| locks.lock(format!("key:{number}")).run(async {}))).await;
        fault(&proxy);
        until_renewed(guard.lease()).await;
    }
    guard.release().await.unwrap();
}

#[test]
fn store_does_not_need_the_runtime_that_connected() {
    let server = MySqlServer::start();
    let [stalled, other] = [(); 2].map(|()| {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
    });
    let store = stalled.block_on(connect(&server.url()));
    other.block_on(store.now()).unwrap();
}
