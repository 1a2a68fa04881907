//! The order of waiting processes, and how they are woken.

use std::time::{Duration, Instant};

use lock_runtime::LockManager;
use lock_tests::process::{Piped, command};
use lock_tests::{Fixture, TIMEOUT, eventually, spawn, within};

use crate::support::*;

#[tokio::test]
async fn processes_behind_pooler_acquire_in_arrival_order() {
    let fixture = Fixture::pgbouncer().await;
    let (guard, mut calls) = (hold(fixture.manager(), "a").await, Vec::new());
    for count in 1..=4 {
        let locks = connect(fixture.url()).await;
        calls.push(spawn(async move { hold(&locks, "a").await.fence() }));
        until_waiting(fixture.manager(), "a", count).await;
    }
    guard.release().await.unwrap();
    let last = hold(fixture.manager(), "a").await.fence();
    let mut fences = futures_util::future::try_join_all(calls).await.unwrap();
    fences.push(last);
    assert!(fences.is_sorted(), "{fences:?}");
}

#[tokio::test]
async fn waiters_of_two_processes_acquire_in_arrival_order() {
    let fixture = Fixture::postgres().await;
    let (guard, mut calls) = (hold(fixture.manager(), "a").await, Vec::new());
    for locks in [fixture.manager(), fixture.another_manager()] {
        for _ in 0..20 {
            let call = locks.lock("a").wait(LONG).acquire();
            calls.push(spawn(async move { call.await.unwrap().fence() }));
        }
        until_waiting(fixture.manager(), "a", calls.len() as u64).await;
        // The server estimates when a call began from the arrival of its request. A busy machine
        // delays requests, so leave a gap between the bursts.
        tokio::time::sleep(SECOND).await;
    }
    drop(guard);
    let fences = futures_util::future::try_join_all(calls).await.unwrap();
    assert!(fences.is_sorted(), "{fences:?}");
}

#[tokio::test]
async fn positions_of_killed_waiters_expire_concurrently() {
    each_way(async |fixture| {
        let guard = hold(fixture.manager(), "a").await;
        let waiters = [(); 5].map(|()| {
            let mut child = command(env!("CARGO_BIN_EXE_test-child"));
            // Use a short ttl, because the server may still grant a killed process's last request.
            child.args(["lock", "hold", fixture.url(), "a", "1000"]);
            Piped::spawn(child)
        });
        until_waiting(fixture.manager(), "a", 5).await;
        drop((waiters, guard));
        drop(within(4 * SECOND, "the next holder", hold(fixture.manager(), "a")).await);
    })
    .await;
}

/// Returns the median time from a release to the waiter's grant. A long backoff keeps the waiter
/// from finding the lock free by retrying.
async fn delay(fixture: &Fixture, waiter: &LockManager) -> Duration {
    let mut delays = Vec::new();
    for _ in 0..5 {
        let guard = hold(fixture.manager(), "a").await;
        let release = async {
            until_waiting(fixture.manager(), "a", 1).await;
            drop(guard);
            Instant::now()
        };
        let (released, acquired) = tokio::join!(
            release,
            waiter.lock("a").backoff(LONG, LONG).run(async { Instant::now() })
        );
        delays.push(acquired.unwrap() - released);
    }
    delays.sort();
    delays[2]
}

#[tokio::test]
async fn notification_wakes_waiter_after_listener_reconnects() {
    let fixture = Fixture::postgres().await;
    for _ in 0..2 {
        assert!(delay(&fixture, fixture.another_manager()).await < SECOND / 4);
        let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'distributed-lock'";
        assert_says(&sql(&fixture, end), "t");
    }
}

#[tokio::test]
async fn waiter_behind_pooler_listens_only_with_notifications_url() {
    let fixture = Fixture::pgbouncer().await;
    let database = fixture.database().unwrap();
    let proxy = lock_tests::Proxy::to_port(database.port());
    assert!(delay(&fixture, &connect(&database.url_at(proxy.port())).await).await < SECOND);
    assert_eq!(proxy.requests_with("LISTEN"), 0);
    let direct = fixture.builder().notifications_url(database.direct_url());
    assert!(delay(&fixture, &direct.connect().await.unwrap()).await < SECOND / 4);
}

#[tokio::test]
async fn notifications_url_that_delivers_nothing_is_reported_and_not_used() {
    let (traces, other_database) = (
        lock_tests::traces::Traces::of_process(),
        lock_test_postgres::TestDatabase::new(),
    );
    let warnings = || traces.warnings("`notifications_url` delivers no notifications").len();
    let fixture = Fixture::pgbouncer().await;
    let (pooled, direct) = (fixture.url().to_owned(), fixture.database().unwrap().direct_url());
    let leader = hold(fixture.manager(), "leader").await;
    for (url, notifications_url) in [(&pooled, &pooled), (&pooled, &other_database.url()), (&direct, &pooled)] {
        let builder = LockManager::builder().url(url).notifications_url(notifications_url);
        let (locks, before) = (builder.connect().await.unwrap(), warnings());
        let standby = locks.election("leader").campaign().unwrap();
        eventually("the warning", TIMEOUT, async || warnings() > before).await;
        // It may rely on notifications only if the main URL delivers them.
        let is_asleep = if *url == direct { "t" } else { "f" };
        eventually("the standby's position", TIMEOUT, async || {
            sql(&fixture, "SELECT is_asleep FROM distributed_lock.waiter") == is_asleep
        })
        .await;
        standby.resign().await;
        locks.shutdown(TIMEOUT).await;
    }
    drop(leader);
}

#[tokio::test]
async fn killed_waiter_with_fewer_permits_blocks_no_later_call() {
    each_way(async |fixture| {
        let acquire = async |permits| {
            fixture
                .manager()
                .lock("a")
                .permits(permits)
                .wait(TIMEOUT)
                .acquire()
                .await
                .unwrap()
        };
        let _holders = [acquire(2).await, acquire(2).await];
        sql(
            &fixture,
            "INSERT INTO distributed_lock.waiter VALUES ('lock:a', gen_random_uuid(), '', 'permits', 2, 1,
            'yesterday', NULL, distributed_lock.epoch_us(now()), '1500 ms')",
        );
        acquire(3).await.release().await.unwrap();
    })
    .await;
}
