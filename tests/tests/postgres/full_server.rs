//! A manager works with the sessions that it gets, and opens no more on a slow server.

use std::future::pending;

use futures_util::future::{join_all, try_join_all};
use lock_runtime::jobs::JobOutcome;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::{PostgresServer, TestDatabase};
use lock_tests::traces::Traces;
use lock_tests::{Proxy, TIMEOUT, eventually, spawn, until_renewed, within};
use tokio::time::sleep;

use crate::support::*;

const LOCK_QUEUE: &str = "BEGIN; SELECT pg_advisory_xact_lock(1819239275, hashtext('jobs lock:'))";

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
            let ticket = queue.enqueue(nap(0)).await.unwrap();
            assert_eq!(
                within(TIMEOUT, "the job", queue.wait(ticket)).await.unwrap(),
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
    let ticket = queue.enqueue(nap(7)).await.unwrap();
    eventually("the job runs", TIMEOUT, async || {
        queue.counts().await.unwrap().running == 1
    })
    .await;
    let (before, stuck) = (proxy.connections(), session(&database.url(), LOCK_QUEUE).await);
    stuck.batch_execute("SELECT pg_sleep(6); COMMIT").await.unwrap();
    let logins = proxy.connections() - before;
    assert!(logins <= 20, "{logins}");
    assert_eq!(
        within(TIMEOUT, "the job", queue.wait(ticket)).await.unwrap(),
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
