//! Without `min_replicas`, a replica that fails costs a short time, and no lease.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use lock_runtime::{LockError, LockGuard, LockManager, distributed_lock};
use lock_tests::common::ms;
use lock_tests::{Replication, TIMEOUT, eventually, within};
use tokio::time::{sleep, timeout};

use crate::collector::{self, until_warning};
use crate::support::{assert_acquires, command_count, enqueue, manager};

/// Returns true if the body has run with its lock.
#[distributed_lock(key = "optional:<number>", on_unavailable = "run", manager = locks)]
async fn optional(locks: &LockManager, number: u32) -> Result<bool, LockError> {
    Ok(lock_runtime::current().is_some())
}

async fn hold(locks: &LockManager) -> LockGuard {
    locks.lock("held").ttl(Duration::from_secs(3)).acquire().await.unwrap()
}

async fn until_warned_of(pair: &Replication) {
    let port = pair.master.port().to_string();
    until_warning("the replica", |text| text.contains("stalled") && text.contains(&port)).await;
}

/// Waits until calls wait for the replica again.
async fn until_used(pair: &Replication, locks: &LockManager) {
    let waits = || command_count(std::slice::from_ref(&pair.master), "wait");
    let before = waits();
    eventually("the replica is used again", TIMEOUT, async || {
        assert_acquires(locks, "again").await;
        waits() > before
    })
    .await;
}

#[tokio::test]
async fn killed_replica_fails_no_call_and_is_used_again() {
    collector::install();
    let mut pair = Replication::start(1);
    let locks = manager(&pair.master.url(), "one").await;
    let guard = hold(&locks).await;
    pair.replicas[0].kill();
    let calls = join(
        join_all((0..50).map(|number| optional(&locks, number))),
        enqueue(&locks),
    );
    let (calls, job) = within(Duration::from_secs(2), "the calls", calls).await;
    assert!(calls.into_iter().all(Result::unwrap));
    job.unwrap();
    until_warned_of(&pair).await;

    pair.replicas[0].restart();
    pair.until_in_sync();
    until_used(&pair, &locks).await;
    guard.lease().ensure_held().unwrap();
}

#[tokio::test]
async fn frozen_replica_costs_no_lease_is_no_outage_and_is_used_again() {
    collector::install();
    let pair = Replication::start(1);
    let locks = manager(&pair.master.url(), "one").await;
    let guard = hold(&locks).await;
    pair.replicas[0].pause();
    let caller = async |number| {
        sleep(ms(20) * number).await;
        let mut errors = 0;
        loop {
            match optional(&locks, number).await {
                Ok(was_locked) => break assert!(was_locked, "a body ran unlocked"),
                Err(error) => assert!(!error.to_string().contains("not attempted"), "{error}"),
            }
            errors += 1;
        }
        assert!(errors > 0, "the call did not wait for the replica");
    };
    within(Duration::from_secs(15), "the calls", join_all((0..50).map(caller))).await;
    until_warned_of(&pair).await;
    // The replica is still online, but has not caught up.
    let began = Instant::now();
    while began.elapsed() < ms(2_500) {
        assert_acquires(&locks, "job").await;
        sleep(ms(100)).await;
    }

    pair.replicas[0].resume();
    until_used(&pair, &locks).await;
    guard.lease().ensure_held().unwrap();
}

#[tokio::test]
async fn renewals_do_not_share_connection_with_wait() {
    let pair = Replication::start(1);
    let proxy = lock_tests::Proxy::to(&pair.master);
    let locks = manager(&proxy.url(), "one").await;
    let request = locks.lock("held").renew_every(ms(100));
    let guard = request.acquire().await.unwrap();
    lock_tests::until_renewed(guard.lease()).await;
    let connections = proxy.connections();
    proxy.freeze_senders_of("\r\nWAIT\r\n");
    lock_tests::until_renewed(guard.lease()).await;
    assert_eq!(proxy.connections(), connections, "a renewal met the frozen connection");
    proxy.thaw();
}

#[tokio::test]
async fn failover_to_lagging_replica_loses_nothing_that_was_confirmed() {
    let (mut pair, link) = Replication::with_link();
    let locks = manager(&pair.master.url(), "one").await;
    let has_ended = AtomicBool::new(false);
    let caller = async |number| {
        let mut confirmed = Vec::new();
        while !has_ended.load(Ordering::SeqCst) {
            let key = format!("job:{number}:{}", confirmed.len());
            let calls = join(locks.lock(key.as_str()).acquire(), enqueue(&locks));
            if let Ok((Ok(guard), Ok(job))) = timeout(ms(500), calls).await {
                confirmed.push((key, guard, job));
            }
            sleep(ms(10)).await;
        }
        confirmed
    };
    let fault = async {
        eventually("jobs are stored", TIMEOUT, async || {
            locks.queue().counts().await.unwrap().due > 20
        })
        .await;
        link.freeze();
        // For this long, the replica lags.
        sleep(ms(1_500)).await;
        pair.master.kill();
        has_ended.store(true, Ordering::SeqCst);
    };
    let (confirmed, ()) = join(join_all((0..4).map(caller)), fault).await;
    pair.replicas[0].cli(&["REPLICAOF", "NO", "ONE"]);
    let promoted = manager(&pair.replicas[0].url(), "two").await;
    assert!(confirmed.iter().any(|calls| !calls.is_empty()));
    for (key, _, job) in confirmed.iter().flatten() {
        assert!(promoted.inspect(key.as_str()).await.unwrap().is_some(), "{key}");
        assert!(promoted.queue().get(*job).await.unwrap().is_some(), "{job}");
    }
}
