//! Servers that die, hang, fill up and fail over.

use std::time::Duration;

use futures_util::TryFutureExt as _;
use futures_util::future::{BoxFuture, try_join_all};
use lock_runtime::{LockError, LockManager, LostReason};
use lock_test_postgres::{PgBouncer, PostgresServer, TestDatabase};
use lock_tests::{Fixture, Proxy, TIMEOUT, eventually, until_renewed, within};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::support::*;

async fn unavailable(locks: &LockManager) -> LockError {
    let error = within(5 * SECOND, "the error", locks.lock("b").ttl(LONG).try_acquire())
        .await
        .unwrap_err();
    assert!(error.is_unavailable(), "{error}");
    error
}

#[tokio::test]
async fn lease_survives_crash_although_role_commits_asynchronously() {
    each_way_to_own_server(async |server, url| {
        server.sql("ALTER ROLE shop SET synchronous_commit = off");
        server.set("wal_writer_delay", "10s");
        let locks = LockManager::connect_lazy(url).unwrap();
        for end in [PostgresServer::kill, PostgresServer::stop] {
            let guard = locks.lock("a").renew_every(SECOND / 2).acquire().await.unwrap();
            end(server);
            server.restart();
            until_renewed(guard.lease()).await;
            guard.release().await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn call_to_hung_server_times_out_and_leaves_no_lock() {
    each_way_to_own_server(async |server, url| {
        let locks = connect(url).await;
        let guard = locks.lock("a").ttl(SECOND).acquire().await.unwrap();
        server.pause();
        let (_, connected) = tokio::join!(
            unavailable(&locks),
            within(5 * SECOND, "connect", LockManager::connect(url))
        );
        assert!(connected.unwrap_err().is_unavailable());
        assert_eq!(
            guard.lease().ensure_held().unwrap_err().lost_reason(),
            Some(LostReason::Expired)
        );
        server.resume();
        drop(hold(&locks, "b").await);
    })
    .await;
}

#[tokio::test]
async fn cancel_request_stays_open_until_server_closes_it() {
    /// The length and the code with which a cancel request begins.
    const CANCEL_REQUEST: [u8; 8] = [0, 0, 0, 16, 4, 210, 22, 46];

    let database = TestDatabase::new();
    let proxy = Proxy::to_port(database.port());
    let upstream = ("127.0.0.1", proxy.port());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = database.url_at(listener.local_addr().unwrap().port());
    let (keep, mut cancel_requests) = mpsc::unbounded_channel();
    let _forwarding = lock_tests::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let keep = keep.clone();
            tokio::spawn(async move {
                let mut head = [0; 8];
                client.read_exact(&mut head).await?;
                if head == CANCEL_REQUEST {
                    keep.send(client).unwrap();
                    return Ok(());
                }
                let mut server = TcpStream::connect(upstream).await?;
                server.write_all(&head).await?;
                copy_bidirectional(&mut client, &mut server).await.map(drop)
            });
        }
    });
    let locks = connect(&format!("{url}?sslmode=disable")).await;

    proxy.freeze();
    let (_, request) = tokio::join!(
        unavailable(&locks),
        within(TIMEOUT, "a cancel request", cancel_requests.recv())
    );
    proxy.thaw();
    drop(hold(&locks, "b").await);
    // This is longer than any other request waits for its reply.
    let closed = timeout(5 * SECOND, request.unwrap().read_to_end(&mut Vec::new())).await;
    assert!(closed.is_err(), "{closed:?}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn full_disk_is_reported_as_unavailable() {
    each_way_to_own_server(async |server, url| {
        let locks = connect(url).await;
        let file = server
            .folder()
            .join("data")
            .join(server.sql("SELECT pg_relation_filepath('distributed_lock.holder')"));
        let saved = server.folder().join("saved");
        std::fs::rename(&file, &saved).unwrap();
        std::os::unix::fs::symlink("/dev/full", &file).unwrap();
        server.restart();
        let text = async || unavailable(&locks).await.to_string();
        let names_disk = async || text().await.contains("free up disk space");
        eventually("the error", TIMEOUT, names_disk).await;
        std::fs::rename(saved, file).unwrap();
        server.restart();
        drop(hold(&locks, "b").await);
    })
    .await;
}

#[tokio::test]
async fn fences_increase_across_failover_to_lagging_replica() {
    each_way_to_own_server(async |primary, url| {
        connect(url).await;
        let mut replica = primary.standby();
        replica.set("primary_conninfo", "");
        assert_says(&LockManager::connect(replica.url()).await.unwrap_err(), "is a standby");
        let pooler = (url != primary.url()).then(|| PgBouncer::to(&replica));
        let port = pooler.as_ref().map_or(replica.port(), PgBouncer::port);
        let locks = connect(&url.replace('@', &format!("@127.0.0.1:{port},"))).await;
        let old = hold(&locks, "a").await;
        primary.kill();
        replica.sql("SELECT pg_promote()");
        let new = hold(&locks, "a").await;
        assert!(new.fence() > old.fence());
        tie(&session(&replica.url(), "BEGIN").await, old.lease())
            .await
            .unwrap_err();
        within(TIMEOUT, "the loss", old.lease().lost()).await;
    })
    .await;
}

#[tokio::test]
async fn missing_synchronous_standby_blocks_grants_without_leaking_connections() {
    each_way_to_own_server(async |server, url| {
        let locks = connect(url).await;
        // This timeout ends the wait for the standby, and the statement succeeds with a warning.
        server.sql("CREATE ROLE limited LOGIN IN ROLE shop; ALTER ROLE limited SET statement_timeout = 300; ALTER ROLE limited SET client_min_messages = error");
        let impatient = LockManager::builder().url(url.replace("shop@", "limited@")).namespace("other:").connect_lazy().unwrap();
        server.set("synchronous_standby_names", "*");
        tokio::join!(unavailable(&locks), unavailable(&impatient));
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        eventually("no process waits", TIMEOUT, async || server.sql(waiting) == "0").await;
        let _standby = server.standby();
        drop(hold(&locks, "b").await);
    }).await;
}

#[tokio::test]
async fn role_isolation_level_and_timeouts_do_not_affect_exclusion() {
    each_way_to_own_server(async |server, url| {
        for setting in [
            "default_transaction_isolation = 'repeatable read'",
            "idle_in_transaction_session_timeout = 1",
            "search_path = ''",
        ] {
            server.sql(&format!("ALTER ROLE shop SET {setting}"));
        }
        let replicas = [connect(url).await, connect(url).await, connect(url).await];
        for round in 0..100 {
            let calls = replicas.iter().map(|locks| locks.lock(round.to_string()).try_acquire());
            let guards = futures_util::future::try_join_all(calls).await.unwrap();
            assert_eq!(guards.iter().flatten().count(), 1);
        }
    })
    .await;
}

#[tokio::test]
async fn lost_reply_of_pooler_fails_no_call_and_leaves_no_lock() {
    let fixture = Fixture::pgbouncer().await;
    let database = fixture.database().unwrap();
    let proxy = Proxy::to_port(database.port());
    let locks = connect(&database.url_at(proxy.port())).await;
    proxy.lose_reply_to("\"acquire\"");
    let guard = hold(&locks, "a").await;
    proxy.lose_reply_to(locks.inspect("a").await.unwrap().unwrap().token());
    drop(guard);
    drop(hold(fixture.manager(), "a").await);
    eventually("both replies are lost", TIMEOUT, async || proxy.lost_replies() == 2).await;
}

#[tokio::test]
async fn locked_row_blocks_no_other_renewal() {
    each_way(async |fixture| {
        let locks = fixture.manager();
        let acquire = async |key| locks.lock(key).renew_every(SECOND / 10).acquire().await.unwrap();
        let (blocked, other) = (acquire("a").await, acquire("b").await);
        let admin = session(
            fixture.url(),
            "BEGIN; SELECT FROM distributed_lock.holder WHERE name = 'lock:a' FOR UPDATE",
        )
        .await;
        for _ in 0..3 {
            until_renewed(other.lease()).await;
        }
        drop(admin);
        until_renewed(blocked.lease()).await;
    })
    .await;
}

#[tokio::test]
async fn stalled_renewal_does_not_undo_later_one() {
    each_way(async |fixture| {
        let guard = hold(fixture.manager(), "a").await;
        let token = fixture
            .manager()
            .inspect("a")
            .await
            .unwrap()
            .unwrap()
            .token()
            .to_owned();
        let clock = sql(&fixture, "SELECT clock_timestamp()");
        guard.extend().await.unwrap();
        let until = || sql(&fixture, "SELECT until FROM distributed_lock.holder");
        let (confirmed, leases) = (until(), format!(r#"{{"leases": [["lock:a", "{token}", 600000]]}}"#));
        // The row is updated in another way while a transaction is tied to it.
        for begin in ["", "BEGIN"] {
            let transaction = session(fixture.url(), begin).await;
            tie(&transaction, guard.lease()).await.unwrap();
            let stalled = format!("SET search_path = distributed_lock; SELECT renew('{leases}', '{clock}')");
            assert_eq!(sql(&fixture, &stalled), r#"["done"]"#);
            assert_eq!(until(), confirmed);
        }
    })
    .await;
}

#[tokio::test]
async fn call_does_not_conflict_with_own_request_after_lost_reply() {
    let database = lock_test_postgres::TestDatabase::new();
    let proxy = Proxy::to_port(database.port());
    let locks = connect(&database.url_at(proxy.port())).await;
    // Make releases do nothing, so that the lock stays held after the reply to its acquire is lost.
    database.sql("CREATE OR REPLACE FUNCTION distributed_lock.release(request jsonb, clock timestamptz) RETURNS jsonb RETURN NULL::jsonb");
    database.sql(
        "CREATE OR REPLACE PROCEDURE distributed_lock.run_one_lock(INOUT batch text, lock_name text, released uuid, \
         acquirer uuid, acquirer_value text, lease_ms bigint, INOUT statement_id bigint) LANGUAGE plpgsql \
         AS 'BEGIN CALL distributed_lock.run(batch, statement_id); END'",
    );
    proxy.lose_reply_to("\"acquire\"");
    unavailable(&locks).await;
}

/// The connection must stay open after the first statement fails. Otherwise the outcome of the
/// pipelined write would be unknown, and it could not be retried.
#[tokio::test]
async fn write_survives_lock_timeout_of_previous_statement() {
    let database = TestDatabase::new();
    let proxy = Proxy::with_rtt(database.port(), Duration::from_millis(20));
    let locks = connect(&database.url_at(proxy.port())).await;
    let _guard = hold(&locks, "a").await;
    let statements = "BEGIN; SELECT pg_advisory_xact_lock(1819239275, hashtext('lock:a'))";
    let slow = session(&database.url_at(database.port()), statements).await;
    let before = proxy.requests_with("lock:a");
    let write = async {
        // Otherwise both requests could share one statement.
        let is_sent = async || proxy.requests_with("lock:a") > before;
        eventually("the read is sent", TIMEOUT, is_sent).await;
        locks.force_release("a").await
    };
    let finish = slow.batch_execute("SELECT pg_sleep(1.3); COMMIT");
    let (inspected, released, finished) = tokio::join!(locks.inspect("a"), write, finish);
    finished.unwrap();
    inspected.unwrap();
    assert!(released.unwrap());
}

/// A request times out after a second behind another request for the same key, for example on a
/// stalled disk. Admin operations must then retry.
#[tokio::test]
async fn admin_operations_outlast_slow_request_for_same_key() {
    each_way(async |fixture| {
        let locks = fixture.manager();
        let _guard = hold(fixture.another_manager(), "a").await;
        let statements = "BEGIN; SELECT pg_advisory_xact_lock(1819239275, hashtext('lock:a'))";
        let behind_a_slow_request = async |operation: BoxFuture<'_, Result<bool, LockError>>| {
            let slow = session(fixture.url(), statements).await;
            let (output, finished) = tokio::join!(operation, slow.batch_execute("SELECT pg_sleep(1.3); COMMIT"));
            finished.unwrap();
            output.unwrap()
        };
        let crowd = try_join_all((0..1_000).map(|_| locks.inspect("a")));
        let crowd = crowd.map_ok(|holders| holders.iter().all(Option::is_some));
        assert!(behind_a_slow_request(Box::pin(crowd)).await);
        assert!(!behind_a_slow_request(Box::pin(locks.forget("a"))).await);
        assert!(behind_a_slow_request(Box::pin(locks.force_release("a"))).await);
    })
    .await;
}

#[tokio::test]
async fn lost_reply_retries_reads_but_not_forced_release() {
    let database = lock_test_postgres::TestDatabase::new();
    let proxy = Proxy::to_port(database.port());
    let locks = connect(&database.url_at(proxy.port())).await;
    let _guard = hold(&locks, "a").await;
    proxy.lose_reply_to("\"inspect\"");
    assert!(locks.inspect("a").await.unwrap().is_some());
    proxy.lose_reply_to("\"list\"");
    assert_eq!(locks.holders("").next().await.unwrap().unwrap().key().as_str(), "a");
    // A forced release is not retried, because the retry could release the next holder's lock.
    proxy.lose_reply_to("\"force_release\"");
    assert!(locks.force_release("a").await.unwrap_err().is_unavailable());
    proxy.assert_lost_replies(3).await;
}
