//! Which requests wait for the replica, besides grants, jobs and results.

use std::pin::pin;
use std::time::Duration;

use lock_runtime::jobs::{Cancellation, JobId};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::ms;
use lock_tests::{Proxy, Replication, SOON, TIMEOUT, spawn, until_renewed, within};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::support::{GatedJob, acquire_when_available, enqueue, gated_job, hold_with_fast_renewal, manager, run_once};

#[distributed_lock(key = "failing", on_conflict = "queue", attempts = 1, error = |error| error.to_string())]
async fn failing_job() -> Result<(), String> {
    Err("it always fails".to_owned())
}

/// Asserts that `call` ends only after the replica's `link` has been thawed, and returns its value.
async fn waits_for<T>(link: &Proxy, call: impl Future<Output = Result<T, LockError>>) -> T {
    link.freeze();
    let mut call = pin!(call);
    assert!(timeout(ms(400), &mut call).await.is_err(), "the call did not wait");
    link.thaw();
    within(TIMEOUT, "the call", call).await.unwrap()
}

async fn connect() -> (Replication, Proxy, LockManager) {
    let (pair, link) = Replication::with_link();
    let locks = manager(&pair.master.url(), "one").await;
    (pair, link, locks)
}

async fn dead_letter(locks: &LockManager) -> JobId {
    let job = locks.queue().enqueue(failing_job()).await.unwrap();
    let report = within(TIMEOUT, "the worker", locks.worker().run_until_idle()).await;
    assert_eq!(report.unwrap().failures().len(), 1);
    job
}

#[tokio::test]
async fn cancellation_waits_for_replica() {
    let (_pair, link, locks) = connect().await;
    let job = enqueue(&locks).await.unwrap();
    assert_eq!(
        waits_for(&link, locks.queue().cancel(job)).await,
        Cancellation::Cancelled
    );
}

#[tokio::test]
async fn retry_waits_for_replica() {
    let (_pair, link, locks) = connect().await;
    let job = dead_letter(&locks).await;
    assert!(waits_for(&link, locks.queue().retry(job)).await);
}

#[tokio::test]
async fn retry_of_all_dead_letters_waits_for_replica() {
    let (_pair, link, locks) = connect().await;
    dead_letter(&locks).await;
    assert_eq!(waits_for(&link, locks.queue().retry_all()).await, 1);
}

#[tokio::test]
async fn purge_waits_for_replica() {
    let (_pair, link, locks) = connect().await;
    dead_letter(&locks).await;
    assert_eq!(waits_for(&link, locks.queue().purge(Duration::ZERO)).await, 1);
}

#[tokio::test]
async fn forget_waits_for_replica() {
    let (_pair, link, locks) = connect().await;
    run_once(&locks, "pay", 1).await.unwrap();
    assert!(waits_for(&link, locks.forget("pay")).await);
}

#[tokio::test]
async fn renewal_release_and_outcome_of_job_wait_for_no_replica() {
    let (_pair, link, locks) = connect().await;
    let guard = hold_with_fast_renewal(&locks, "held").await;
    let state = GatedJob::default();
    let job = locks.queue().enqueue(gated_job(&state)).await.unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let worker = spawn(locks.worker().state(state.clone()).run_until(stopped));
    state.gate.entered().await;
    drop(stop);
    link.freeze();
    within(SOON, "two renewals", until_renewed(guard.lease())).await;
    within(SOON, "the release", guard.release()).await.unwrap();
    state.gate.open();
    within(SOON, "the worker's end", worker).await.unwrap().unwrap();
    assert!(locks.queue().get(job).await.unwrap().is_none());
}

#[tokio::test]
async fn connection_that_opens_while_master_is_frozen_waits_for_replica() {
    let (pair, link, locks) = connect().await;
    pair.master.cli(&["CLIENT", "KILL", "TYPE", "normal"]);
    pair.master.pause();
    // Without a password there is no login, so a connection opens although nothing is answered. The
    // call gives up, so that no stalled request makes the manager replace that connection.
    let _unanswered = timeout(ms(500), locks.inspect("job")).await;
    sleep(ms(3_500)).await;
    pair.master.resume();
    acquire_when_available(&locks, "job").await.release().await.unwrap();
    waits_for(&link, enqueue(&locks)).await;
}
