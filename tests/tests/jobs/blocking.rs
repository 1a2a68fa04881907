//! No other worker gets a job whose body blocks its thread or outlasts the job lease.

use std::time::Duration;

use lock_runtime::jobs::JobState;
use lock_tests::{Fixture, each_backend};

use crate::support::{Action, Shop, WorkerTask, assert_exclusive, ms, until_done};

/// Shorter than each body here.
const LEASE: Duration = ms(3_000);

#[tokio::test]
async fn a_body_that_takes_longer_than_the_job_ttl_runs_once() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let ticket = shop.enqueue_free(7, "slow", Action::Sleep { ms: 4_000 }).await;
        let one = WorkerTask::start(shop.worker(locks).job_ttl(LEASE));
        shop.until_running(1).await;
        let two = WorkerTask::start(shop.worker(fixture.another_manager()).job_ttl(LEASE));
        let queue = locks.queue();
        while let Some(job) = queue.get(ticket).await.unwrap() {
            let stands = (job.state(), job.worker(), job.attempts_made());
            assert_eq!(stands, (JobState::Running, Some("one"), 0));
            tokio::time::sleep(ms(20)).await;
        }
        until_done(locks, ticket).await;
        assert_eq!(shop.runs("slow"), 1);
        assert_exclusive(&shop);
        one.stop().await;
        two.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_body_that_keeps_one_of_two_threads_busy_keeps_its_claim() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let ticket = shop.enqueue_free(7, "busy", Action::Block { ms: 4_000 }).await;
        let one = WorkerTask::start(shop.worker(locks).job_ttl(LEASE));
        let two = WorkerTask::start(shop.worker(fixture.another_manager()).job_ttl(LEASE));
        until_done(locks, ticket).await;
        assert_eq!(shop.runs("busy"), 1);
        assert_exclusive(&shop);
        one.stop().await;
        two.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_body_that_keeps_the_only_thread_busy_keeps_its_claim_on_redis() {
    let fixture = Fixture::redis().await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let ticket = shop.enqueue_free(7, "busy", Action::Block { ms: 4_000 }).await;
    let busy = shop.worker(fixture.another_manager()).job_ttl(LEASE);
    // On a runtime of its own, of one thread.
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(busy.run_until(stopped))
    });
    shop.until_started(1).await;
    let other = WorkerTask::start(shop.worker(locks).job_ttl(LEASE));
    until_done(locks, ticket).await;
    assert_eq!(shop.runs("busy"), 1);
    assert_exclusive(&shop);
    let _ = stop.send(());
    tokio::task::spawn_blocking(|| thread.join())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    other.stop().await;
}
