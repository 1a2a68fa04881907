//! A manager works with the sessions that it gets, and opens no more on a slow server.

use std::future::pending;

use futures_util::future::{join_all, try_join_all};
use lock_runtime::jobs::JobOutcome;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::{PgBouncer, PostgresServer, TestDatabase};
use lock_tests::traces::Traces;
use lock_tests::{Proxy, TIMEOUT, eventually, spawn, until_renewed, within};
use tokio::time::sleep;

use crate::support::*;

const LOCK_QUEUE: &str =
    "BEGIN; SELECT pg_advisory_xact_lock(distributed_lock.name_lock_class(), hashtext('jobs lock:'))";

#[distributed_lock(key = "nap", on_conflict = "queue", attempts = 1)]
async fn nap(seconds: u32) -> Result<(), LockError> {
    sleep(SECOND * seconds).await;
    Ok(())
}

async fn renews(locks: &LockManager, key: &str) {
    let request = locks.lock(key).renew_every(SECOND / 10).wait(TIMEOUT);
    until_renewed(request.acquire().await.unwrap().lease()).await;
}

#[tokio::test]
async fn one_session_renews_leases_after_restart_until_there_is_room() {
    let (traces, mut server) = (Traces::of_process(), PostgresServer::start());
    let locks = connect(&server.url()).await;
    server.sql("ALTER ROLE shop CONNECTION LIMIT 1");
    server.restart();
    join_all(["a", "b", "c", "d", "e"].map(|key| renews(&locks, key))).await;
    assert!(!traces.warnings("share the open sessions").is_empty());
    server.sql("ALTER ROLE shop CONNECTION LIMIT -1");
    eventually("a second session", TIMEOUT, async || {
        renews(&locks, "a").await;
        server.sql("SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop'") == "2"
    })
    .await;
}

#[tokio::test]
async fn idle_borrower_returns_session_that_calls_use() {
    let server = PostgresServer::start();
    let locks = connect(&server.url()).await;
    renews(&locks, "a").await;
    server.sql("ALTER ROLE shop CONNECTION LIMIT 2");
    eventually("a loan", TIMEOUT, async || locks.queue().counts().await.is_ok()).await;
    server.sql("ALTER ROLE shop CONNECTION LIMIT -1");
    eventually("a third session", TIMEOUT, async || {
        renews(&locks, "a").await;
        server.sql("SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop'") == "3"
    })
    .await;
}

#[tokio::test]
async fn calls_jobs_and_notifications_work_on_few_sessions() {
    for limit in [1, 2] {
        let server = PostgresServer::start();
        server.sql(&format!("ALTER ROLE shop CONNECTION LIMIT {limit}"));
        let locks = connect(&server.url()).await;
        let other = connect(&server.url().replace("shop@", "postgres@")).await;
        spawn(locks.worker().poll_interval(LONG).run_until(pending::<()>()));
        let call = |number: u32| {
            locks
                .lock((number % 40).to_string())
                .wait(TIMEOUT)
                .run(sleep(SECOND / 5))
        };
        try_join_all((0..80).map(call)).await.unwrap();
        for queue in [locks.queue(), other.queue()] {
            let job_id = queue.enqueue(nap(0)).await.unwrap();
            assert_eq!(
                within(TIMEOUT, "the job", queue.wait(job_id)).await.unwrap(),
                JobOutcome::Done
            );
        }
        let _stuck = session(&server.url().replace("shop@", "postgres@"), LOCK_QUEUE).await;
        let queue = locks.queue();
        let guard = locks.lock("a").ttl(SECOND * 3).acquire().await.unwrap();
        let enqueue = async |number| {
            sleep(SECOND / 5 * number).await;
            assert!(queue.enqueue(nap(0)).await.unwrap_err().is_unavailable());
        };
        join_all((0..10).map(enqueue)).await;
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn stuck_queue_closes_no_session_and_costs_no_job_lease() {
    let database = TestDatabase::new();
    let (proxy, queue) = (Proxy::to_port(database.port()), connect(&database.url()).await.queue());
    for _ in 0..10 {
        let locks = connect(&database.url_at(proxy.port())).await;
        locks.queue().counts().await.unwrap();
        spawn(locks.worker().run_until(pending::<()>()));
    }
    let job_id = queue.enqueue(nap(7)).await.unwrap();
    eventually("the job runs", TIMEOUT, async || {
        queue.counts().await.unwrap().running == 1
    })
    .await;
    let (before, stuck) = (proxy.connections(), session(&database.url(), LOCK_QUEUE).await);
    stuck.batch_execute("SELECT pg_sleep(6); COMMIT").await.unwrap();
    let logins = proxy.connections() - before;
    assert!(logins <= 20, "{logins}");
    assert_eq!(
        within(TIMEOUT, "the job", queue.wait(job_id)).await.unwrap(),
        JobOutcome::Done
    );
}

#[tokio::test]
async fn shared_session_is_closed_when_it_becomes_read_only() {
    let server = PostgresServer::start();
    server.sql("ALTER ROLE shop CONNECTION LIMIT 1");
    let locks = connect(&server.url()).await;
    renews(&locks, "a").await;
    let pid = server.sql("SELECT pid FROM pg_stat_activity WHERE usename = 'shop' ORDER BY backend_start LIMIT 1");
    lock_tests::Server::set_read_only(&server, true);
    eventually("the session ends", TIMEOUT, async || {
        drop(locks.lock("b").try_acquire().await);
        server
            .sql(&format!("SELECT pid FROM pg_stat_activity WHERE pid = {pid}"))
            .is_empty()
    })
    .await;
}

/// A manager with a worker and three sessions, 40 ms from a server that refuses further logins.
struct FullServer {
    locks: LockManager,
    proxy: Proxy,
    server: PostgresServer,
    /// The process ids of the sessions.
    pids: String,
}

impl FullServer {
    const PIDS: &str = "SELECT pid FROM pg_stat_activity WHERE usename = 'shop' ORDER BY pid";

    async fn start() -> Self {
        let server = PostgresServer::start();
        server.sql(&format!("SET ROLE shop; {}", lock_runtime::postgres::SCHEMA));
        server.sql("ALTER ROLE shop SET statement_timeout = '900ms'");
        let proxy = Proxy::to(&server);
        let locks = connect(&proxy.url()).await;
        spawn(locks.worker().run_until(pending::<()>()));
        eventually("three sessions", TIMEOUT, async || {
            locks.queue().counts().await.unwrap();
            proxy.requests_with("LISTEN") > 0 && server.sql(Self::PIDS).lines().count() == 3
        })
        .await;
        server.sql("ALTER ROLE shop CONNECTION LIMIT 0");
        proxy.set_rtt(SECOND / 25);
        let pids = server.sql(Self::PIDS);
        Self {
            locks,
            proxy,
            server,
            pids,
        }
    }

    async fn assert_works_with_same_sessions(&self) {
        assert_works(&self.locks).await;
        assert_eq!(self.server.sql(Self::PIDS), self.pids);
    }
}

async fn assert_works(locks: &LockManager) {
    renews(locks, "a").await;
    let (queue, job_id) = (locks.queue(), locks.queue().enqueue(nap(0)).await.unwrap());
    assert_eq!(
        within(TIMEOUT, "the job", queue.wait(job_id)).await.unwrap(),
        JobOutcome::Done
    );
}

#[tokio::test]
async fn sessions_outlast_silence_of_full_server() {
    let full = FullServer::start().await;
    let guard = full.locks.lock("held").renew_every(SECOND).acquire().await.unwrap();
    full.proxy.freeze();
    // This includes the listener's first ping, and its timeout.
    let (refused, ()) = tokio::join!(full.locks.lock("a").try_acquire(), sleep(SECOND * 15));
    assert!(refused.unwrap_err().is_unavailable());
    full.proxy.thaw();
    until_renewed(guard.lease()).await;
    full.assert_works_with_same_sessions().await;
}

#[tokio::test]
async fn errors_of_job_requests_close_no_session() {
    let full = FullServer::start().await;
    let admin = session(
        &full.server.url().replace("shop@", "postgres@"),
        "SET search_path = distributed_lock",
    )
    .await;
    for (cause, cure) in [
        ("BEGIN; REINDEX TABLE job", "COMMIT"),
        ("REVOKE ALL ON job FROM shop", "GRANT ALL ON job TO shop"),
    ] {
        admin.batch_execute(cause).await.unwrap();
        full.locks.queue().counts().await.unwrap_err();
        renews(&full.locks, "a").await;
        admin.batch_execute(cure).await.unwrap();
        full.assert_works_with_same_sessions().await;
    }
}

#[tokio::test]
async fn requests_borrow_a_session_while_their_own_is_silent() {
    for silent in [&["renew"][..], &["acquire"], &["lease"], &["renew", "acquire"]] {
        println!("silent: {silent:?}");
        let full = FullServer::start().await;
        let guard = full.locks.lock("held").renew_every(SECOND).acquire().await.unwrap();
        assert_works(&full.locks).await;
        for request in silent {
            full.proxy.freeze_senders_of(&format!(r#""do":"{request}""#));
        }
        assert_works(&full.locks).await;
        let listens = async || full.proxy.requests_with("LISTEN ") > 1 || silent[0] != "renew";
        eventually("the listener has moved too", TIMEOUT, listens).await;
        // A call that may wait returns before its release is confirmed.
        for round in 0..10 {
            full.locks.lock("b").run(async {}).await.unwrap();
            if round == 5 {
                full.proxy.thaw();
            }
            assert!(!is_taken(&full.locks, "b").await);
        }
        full.assert_works_with_same_sessions().await;
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn requests_borrow_a_session_while_their_login_waits() {
    for sessions in [1, 2] {
        let server = PostgresServer::start();
        let pooler = PgBouncer::with_sessions(&server, sessions);
        let locks = connect(&pooler.url()).await;
        spawn(locks.worker().run_until(pending::<()>()));
        assert_works(&locks).await;
    }
}

#[tokio::test]
async fn reads_pass_pipelined_enqueues_on_stuck_queue() {
    let database = TestDatabase::new();
    let proxy = Proxy::with_rtt(database.port(), SECOND / 50);
    let locks = connect(&database.url_at(proxy.port())).await;
    let (queue, job_id) = (locks.queue(), locks.queue().enqueue(nap(0)).await.unwrap());
    let _stuck = session(&database.url(), LOCK_QUEUE).await;
    let enqueue = async |number| {
        sleep(SECOND / 10 * number).await;
        queue.enqueue(nap(0)).await.unwrap_err();
    };
    let read = async |number| {
        sleep(SECOND / 10 * number + SECOND / 20).await;
        assert_eq!(queue.counts().await.unwrap().due, 1);
        assert!(locks.holders("").next().await.is_none());
    };
    let all = async {
        drop(tokio::join!(
            join_all((0..60).map(enqueue)),
            join_all((0..60).map(read))
        ))
    };
    lock_tests::poll_until(queue.wait(job_id), all).await;
}

#[tokio::test]
async fn unknown_error_of_borrower_closes_no_other_session() {
    let full = FullServer::start().await;
    full.server
        .sql("ALTER TABLE distributed_lock.job RENAME state TO broken");
    full.locks.queue().counts().await.unwrap_err();
    renews(&full.locks, "a").await;
    assert_eq!(full.server.sql(FullServer::PIDS).lines().count(), 2);
}
