//! URLs with several hosts, of which one must be the primary.

use std::net::TcpListener;
use std::time::Instant;

use lock_runtime::{LockError, LockManager};
use lock_test_postgres::{PgBouncer, PostgresServer, TestDatabase};
use lock_tests::{Proxy, TIMEOUT, eventually};

use crate::support::*;

/// Nothing listens on this port.
const CLOSED: u16 = 1;

/// Returns `url` with one more host, which comes first.
fn with_host(url: &str, port: u16) -> String {
    url.replace('@', &format!("@127.0.0.1:{port},"))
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
