//! URLs with several hosts, of which one must be the primary.

use std::net::TcpListener;
use std::pin::pin;
use std::time::Instant;

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::{PgBouncer, PostgresServer, TestDatabase};
use lock_tests::{Proxy, TIMEOUT, eventually, poll_until, spawn};

use crate::support::*;

/// Nothing listens on this port.
const CLOSED: u16 = 1;

/// Returns `url` with one more host, which comes first.
fn with_host(url: &str, port: u16) -> String {
    url.replace('@', &format!("@127.0.0.1:{port},"))
}

/// Starts a server to which a running manager can fail over.
async fn with_schema() -> PostgresServer {
    let server = PostgresServer::start();
    connect(&server.url()).await.shutdown(TIMEOUT).await;
    server
}

/// A host that takes connections, and never answers.
struct HungHost(TcpListener);

impl HungHost {
    fn start() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").unwrap())
    }

    fn port(&self) -> u16 {
        self.0.local_addr().unwrap().port()
    }
}

/// Tries again if the connection is accepted, because a busy machine can delay the second answer.
async fn refusal(url: &str) -> LockError {
    let mut refusal = None;
    eventually("a refusal", TIMEOUT, async || {
        refusal = LockManager::connect(url).await.err();
        refusal.is_some()
    })
    .await;
    refusal.unwrap()
}

#[tokio::test]
async fn second_primary_is_an_outage_for_new_connections_only() {
    let old = PostgresServer::start();
    let new = old.standby();
    let poolers = [PgBouncer::to(&old), PgBouncer::to(&new)];
    let connected = connect(&with_host(&old.url(), new.port())).await;
    let guard = hold(&connected, "a").await;
    new.sql("SELECT pg_promote()");
    for ports in [[old.port(), new.port()], poolers.each_ref().map(PgBouncer::port)] {
        let error = refusal(&with_host(&old.url_at(ports[0]), ports[1])).await;
        assert!(error.is_unavailable(), "{error}");
        assert_says(&error, "are both primaries");
        for port in ports {
            assert_says(&error, &format!("127.0.0.1:{port}"));
        }
    }
    guard.extend().await.unwrap();
    drop(hold(&connected, "b").await);
}

#[tokio::test]
async fn second_primary_is_noticed_if_it_answers_later_and_another_host_hangs() {
    let (near, far, hung) = (PostgresServer::start(), PostgresServer::start(), HungHost::start());
    let far = Proxy::with_rtt(far.port(), SECOND / 20);
    let url = with_host(&with_host(&near.url(), far.port()), hung.port());
    assert_says(&refusal(&url).await, "are both primaries");
}

#[tokio::test]
async fn two_addresses_of_one_server_are_one_primary() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::to(&server);
    let locks = connect(&with_host(&server.url(), pooler.port())).await;
    drop(hold(&locks, "a").await);
}

#[tokio::test]
async fn primary_is_used_while_other_hosts_are_down_or_hang() {
    let (database, hung) = (TestDatabase::new(), HungHost::start());
    let locks = connect(&with_host(&with_host(&database.url(), CLOSED), hung.port())).await;
    drop(hold(&locks, "a").await);
}

#[tokio::test]
async fn reconnect_to_same_server_does_not_wait_for_other_host() {
    let (database, hung) = (TestDatabase::new(), HungHost::start());
    let proxy = Proxy::to_port(database.port());
    let locks = connect(&with_host(&database.url_at(proxy.port()), hung.port())).await;
    eventually("a reconnect in less than a second", TIMEOUT, async || {
        proxy.cut();
        let began = Instant::now();
        hold(&locks, "a").await.release().await.unwrap();
        began.elapsed() < SECOND
    })
    .await;
}

#[tokio::test]
async fn reconnect_to_another_server_is_checked_for_second_primary() {
    let (mut server, mut other) = (PostgresServer::start(), PostgresServer::start());
    let proxy = Proxy::to_port(CLOSED);
    let locks = connect(&with_host(&server.url(), proxy.port())).await;
    proxy.lead_to_port(other.port());
    eventually("a refusal", TIMEOUT, async || {
        // A server that has restarted counts as another one.
        server.restart();
        other.restart();
        let call = locks.lock("a").try_acquire().await;
        call.is_err_and(|error| error.is_unavailable() && error.to_string().contains("are both primaries"))
    })
    .await;
}

#[distributed_lock(key = "report", on_conflict = "queue", manager = locks)]
async fn report(#[state] locks: &LockManager) -> Result<(), LockError> {
    Ok(())
}

const JOBS: &str = "SELECT count(*) FROM distributed_lock.job";

#[tokio::test]
async fn primary_that_hangs_is_replaced_and_comes_back_gets_no_job() {
    let old = PostgresServer::start();
    let new = old.standby();
    let locks = connect(&with_host(&old.url(), new.port())).await;
    // The session for jobs is idle while the primary hangs, so it notices nothing.
    locks.queue().counts().await.unwrap();
    old.pause();
    new.sql("SELECT pg_promote()");
    let _guard = hold(&locks, "a").await;
    old.resume();
    locks.queue().enqueue(report(&locks)).await.unwrap();
    assert_eq!([old.sql(JOBS), new.sql(JOBS)], ["0", "1"]);
}

#[tokio::test]
async fn former_primary_that_returns_is_not_used_while_current_one_is_full() {
    let (old, new) = (with_schema().await, PostgresServer::start());
    let returning = Proxy::to_port(CLOSED);
    let locks = connect(&with_host(&new.url(), returning.port())).await;
    let other = connect(&new.url()).await;
    let _held = hold(&other, "a").await;
    new.sql("ALTER ROLE shop CONNECTION LIMIT 0");
    returning.lead_to_port(old.port());
    locks.queue().enqueue(report(&locks)).await.unwrap();
    assert_eq!([old.sql(JOBS), new.sql(JOBS)], ["0", "1"]);
    assert!(is_taken(&locks, "a").await);
}

#[tokio::test]
async fn late_login_to_former_primary_is_not_used() {
    let (old, new) = (PostgresServer::start(), with_schema().await);
    let proxy = Proxy::to_port(old.port());
    let locks = connect(&old.url_at(proxy.port())).await;
    // Without a session, the lock logs in at once, before a second login of the job ends the first.
    proxy.cut();
    old.pause();
    let mut enqueue = pin!(locks.queue().enqueue(report(&locks)).into_future());
    let connections = proxy.connections();
    let has_begun = async || proxy.connections() > connections;
    poll_until(&mut enqueue, eventually("the login begins", TIMEOUT, has_begun)).await;
    proxy.lead_to_port(new.port());
    let _guard = hold(&locks, "a").await;
    // A new primary that answers would be reason enough to stay with it.
    new.pause();
    old.resume();
    // This one has waited for the whole failover, so it may have timed out.
    drop(enqueue.await);
    new.resume();
    locks.queue().enqueue(report(&locks)).await.unwrap();
    assert_eq!(old.sql(JOBS), "0");
}

#[tokio::test]
async fn listener_leaves_former_primary() {
    let (old, new) = (PostgresServer::start(), with_schema().await);
    let (main, direct) = (Proxy::to_port(old.port()), Proxy::to_port(old.port()));
    let builder = LockManager::builder().url(old.url_at(main.port()));
    let builder = builder.notifications_url(old.url_at(direct.port()) + "?application_name=listener");
    let locks = builder.connect().await.unwrap();
    let worker = locks.worker().state(locks.clone());
    spawn(worker.run_until(std::future::pending::<()>()));
    let listeners = "SELECT count(*) FROM pg_stat_activity
        WHERE application_name = 'listener' AND query LIKE 'LISTEN %'";
    eventually("the manager listens", TIMEOUT, async || old.sql(listeners) == "1").await;
    main.lead_to_port(new.port());
    direct.lead_to_port(new.port());
    main.cut();
    let _guard = hold(&locks, "a").await;
    let has_moved = async || [old.sql(listeners), new.sql(listeners)] == ["0", "1"];
    eventually("the listener moves", TIMEOUT, has_moved).await;
}

#[tokio::test]
async fn error_gives_reason_of_each_host_if_none_is_primary() {
    let (standby, hung) = (PostgresServer::start().standby(), HungHost::start());
    let url = with_host(&standby.url(), CLOSED);
    let assert_has_reasons = |error: &LockError| {
        assert!(error.is_unavailable(), "{error}");
        assert_says(error, "failover");
        assert_says(error, "127.0.0.1:1: cannot connect");
        let port = standby.port();
        assert_says(error, &format!("127.0.0.1:{port}: this PostgreSQL server is a standby"));
    };
    assert_has_reasons(&LockManager::connect(&url).await.unwrap_err());

    // The caller gives up before the login to the hung host does.
    let error = LockManager::connect(with_host(&url, hung.port())).await.unwrap_err();
    assert_has_reasons(&error);
    assert_says(&error, &format!("127.0.0.1:{}: PostgreSQL did not reply", hung.port()));
}

#[tokio::test]
async fn rejected_login_is_not_taken_for_failover() {
    let database = TestDatabase::new();
    let url = with_host(&database.url(), CLOSED).replace("shop@", "unknown@");
    let error = LockManager::connect(url).await.unwrap_err();
    assert_says(&error, "invalid user and password in");
    assert!(!error.to_string().contains("failover"), "{error}");
}
