//! A pooler can give a statement the reply to another one. The manager believes no such reply, and
//! does not provoke one by pipelining.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_test_postgres::{PgBouncer, PostgresServer, TestDatabase, in_schema};
use lock_tests::{Proxy, TIMEOUT, eventually, until_renewed, within};
use tokio::time::sleep;

use crate::statement_proxy::StatementProxy;
use crate::support::*;

fn url_through(proxy: &StatementProxy, database: &TestDatabase) -> String {
    database.url_at(proxy.port()) + "?sslmode=disable"
}

#[tokio::test]
async fn acquire_does_not_believe_grant_of_another() {
    for database in [TestDatabase::new(), TestDatabase::pooled()] {
        let proxy = StatementProxy::to_port(database.port()).await;
        let other = connect(&url_through(&proxy, &database)).await;
        let locks = connect(&url_through(&proxy, &database)).await;
        let _guard = hold(&other, "a").await;
        proxy.replace_reply_to("lock:a", proxy.reply_to("\"acquire\""));
        assert!(is_taken(&locks, "a").await);
        proxy.until_misled_session_is_closed().await;
    }
}

#[tokio::test]
async fn login_does_not_believe_check_of_another() {
    let database = TestDatabase::pooled();
    let proxy = StatementProxy::to_port(database.port()).await;
    let _other = connect(&url_through(&proxy, &database)).await;
    proxy.replace_reply_to("pg_is_in_recovery", proxy.reply_to("pg_is_in_recovery"));
    let locks = LockManager::connect_lazy(url_through(&proxy, &database)).unwrap();
    let _guard = hold(&locks, "a").await;
    proxy.until_misled_session_is_closed().await;
}

#[tokio::test]
async fn acquire_that_gets_error_of_another_goes_on_with_new_session() {
    for database in [TestDatabase::new(), TestDatabase::pooled()] {
        let proxy = StatementProxy::to_port(database.port()).await;
        let locks = connect(&url_through(&proxy, &database)).await;
        let application = session(&url_through(&proxy, &database), "").await;
        application.batch_execute("TABLE pg_authid").await.unwrap_err();
        for _ in 0..2 {
            proxy.replace_reply_to("\"acquire\"", proxy.reply_to("pg_authid"));
            let guard = locks.lock("a").ttl(LONG).wait(TIMEOUT).acquire().await.unwrap();
            guard.release().await.unwrap();
        }
        proxy.until_misled_session_is_closed().await;
        let is_free = async || database.sql("SELECT count(*) FROM distributed_lock.holder") == "0";
        eventually("the lock is released", TIMEOUT, is_free).await;
    }
}

#[tokio::test]
async fn error_that_names_another_statement_closes_session() {
    let database = TestDatabase::new();
    let proxy = StatementProxy::to_port(database.port()).await;
    let locks = connect(&url_through(&proxy, &database)).await;
    let application = session(&url_through(&proxy, &database), "").await;
    let fails = r#"CALL distributed_lock.run('[{"do": "sweep", "from": "no time"}]', 7)"#;
    application.batch_execute(&in_schema(fails)).await.unwrap_err();
    proxy.replace_reply_to("lock:a", proxy.reply_to("no time"));
    let _guard = hold(&locks, "a").await;
    proxy.until_misled_session_is_closed().await;
}

/// Logs in, and makes calls that overlap with each other and with renewals. Returns the most
/// statements that were in flight on one session.
async fn most_in_flight(port: u16, url_at: impl Fn(u16) -> String) -> usize {
    let far = Proxy::with_rtt(port, Duration::from_millis(20));
    let proxy = StatementProxy::to_port(far.port()).await;
    let locks = LockManager::connect_lazy(url_at(proxy.port()) + "?sslmode=disable").unwrap();
    let request = locks.lock("renewed").renew_every(SECOND / 20).wait(TIMEOUT);
    let renewed = request.acquire().await.unwrap();
    let call = async |task: u64| {
        sleep(Duration::from_millis(3 * task)).await;
        for _ in 0..3 {
            locks.lock(format!("key:{task}")).run(async {}).await.unwrap();
        }
    };
    join_all((0..8).map(call)).await;
    locks.queue().counts().await.unwrap();
    until_renewed(renewed.lease()).await;
    proxy.most_in_flight()
}

#[tokio::test]
async fn statements_are_pipelined_only_without_pooler() {
    let (direct, pooled) = (TestDatabase::new(), TestDatabase::pooled());
    assert!(most_in_flight(direct.port(), |port| direct.url_at(port)).await > 1);
    assert_eq!(most_in_flight(pooled.port(), |port| pooled.url_at(port)).await, 1);
}

#[tokio::test]
async fn shared_session_behind_pooler_has_one_statement_in_flight() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::to(&server);
    pooler.admin("SET max_client_conn = 1");
    assert_eq!(most_in_flight(pooler.port(), |port| server.url_at(port)).await, 1);
}

#[tokio::test]
async fn statement_behind_pooler_has_the_calls_of_a_whole_round_trip() {
    let database = TestDatabase::pooled();
    let proxy = Proxy::to_port(database.port());
    let locks = connect(&database.url_at(proxy.port())).await;
    proxy.set_rtt(Duration::from_millis(250));
    let mut guards = Vec::new();
    // On a busy machine, the calls may not all arrive within one round trip.
    eventually("three statements for 250 calls", TIMEOUT, async || {
        let before = proxy.commands();
        let keys = guards.len()..guards.len() + 250;
        let acquired = join_all(keys.map(|key| locks.lock(format!("key:{key}")).ttl(LONG).acquire())).await;
        guards.extend(acquired.into_iter().map(Result::unwrap));
        proxy.commands() - before <= 3
    })
    .await;
}

/// `connect` has time for 16 round trips of 250 ms, and a login with TLS and a password takes seven.
#[tokio::test]
async fn session_behind_pooler_is_ready_after_few_statements() {
    let database = TestDatabase::pooled();
    connect(&database.url()).await;
    let proxy = Proxy::to_port(database.port());
    let _locks = connect(&database.url_at(proxy.port())).await;
    let statements = proxy.commands();
    assert!(statements <= 4 * proxy.connections(), "{statements}");
}

#[tokio::test]
async fn switchover_behind_pooler_fails_no_call_of_competing_managers() {
    let mut old = PostgresServer::start();
    let new = old.standby();
    let pooler = PgBouncer::to(&old);
    let managers = [connect(&pooler.url()).await, connect(&pooler.url()).await];
    let (is_held, is_done) = (Cell::new(false), Cell::new(false));
    let bodies = [Cell::new(0), Cell::new(0)];
    let compete = async |index: usize| {
        while !is_done.get() {
            let body = async {
                assert!(!is_held.replace(true), "two holders");
                sleep(Duration::from_millis(2)).await;
                is_held.set(false);
            };
            managers[index].lock("a").wait(TIMEOUT).run(body).await.unwrap();
            bodies[index].set(bodies[index].get() + 1);
            // Without notifications, the other manager finds the lock free only by polling.
            sleep(Duration::from_millis(5)).await;
        }
    };
    let until_both_have_run = async || {
        let before = bodies.clone();
        let have_run = async || bodies[0] > before[0] && bodies[1] > before[1];
        eventually("both managers get the lock", 3 * TIMEOUT, have_run).await;
    };
    let switch = async {
        until_both_have_run().await;
        pooler.admin("PAUSE");
        old.stop();
        new.sql("SELECT pg_promote()");
        sleep(2 * SECOND).await;
        pooler.lead_to(&new);
        pooler.admin("RESUME");
        until_both_have_run().await;
        is_done.set(true);
    };
    within(6 * TIMEOUT, "the calls", async {
        tokio::join!(compete(0), compete(1), switch)
    })
    .await;
}
