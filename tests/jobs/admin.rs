//! Managing jobs: cancelling them, and retrying or deleting dead letters.

use std::time::Duration;

use lock_runtime::jobs::{Cancellation, JobId, JobOutcome, JobState};
use lock_tests::{Fixture, each_backend};

use crate::support::{Action, Shop, counts, fail, get_job, hold, ms, until_dead, until_done, until_ended, waiting};

#[tokio::test]
async fn cancelled_job_never_runs() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let queue = locks.queue();
        let guard = hold(fixture.another_manager(), 7).await;
        shop.enqueue(7, "first", Action::Succeed).await;
        let job_id = shop.enqueue(7, "cancelled", Action::Succeed).await;
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        assert_eq!(queue.cancel(job_id).await.unwrap(), Cancellation::Cancelled);
        assert_eq!(queue.get(job_id).await.unwrap(), None);
        assert_eq!(waiting(locks).await, 2);
        assert_eq!(until_ended(locks, job_id).await, JobOutcome::Cancelled);
        let worker = shop.work(locks);
        guard.release().await.unwrap();
        until_done(locks, last).await;
        assert_eq!(shop.started(), ["first", "last"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn cancelling_first_job_of_key_lets_next_job_run() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let first = shop.enqueue(7, "cancelled", Action::Succeed).await;
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        let worker = shop.work(locks);
        locks.queue().cancel(first).await.unwrap();
        guard.release().await.unwrap();
        until_done(locks, last).await;
        assert_eq!(shop.started(), ["last"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn cancel_leaves_running_job_running() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_id = shop.enqueue_free(7, "gate", Action::Gate).await;
        let worker = shop.work(locks);
        shop.until_running(1).await;
        let queue = fixture.another_manager().queue();
        assert_eq!(queue.cancel(job_id).await.unwrap(), Cancellation::Running);
        shop.open_gate(1);
        until_done(locks, job_id).await;
        assert_eq!(shop.finished(), ["gate"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn cancel_is_idempotent_and_ignores_finished_job() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let queue = locks.queue();
        let worker = shop.work(locks);
        let job_id = shop.enqueue_free(7, "job", Action::Succeed).await;
        until_done(locks, job_id).await;
        assert_eq!(queue.cancel(job_id).await.unwrap(), Cancellation::NotFound);
        assert_eq!(until_ended(locks, job_id).await, JobOutcome::Done);

        let _held = hold(fixture.another_manager(), 8).await;
        let job_id = shop.enqueue(8, "job", Action::Succeed).await;
        crate::support::until_postponed(locks, job_id).await;
        // A caller may repeat the request after a lost reply.
        for _ in 0..2 {
            assert_eq!(queue.cancel(job_id).await.unwrap(), Cancellation::Cancelled);
        }
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn retried_dead_letter_runs_after_waiting_jobs_of_its_key() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let queue = locks.queue();
        let worker = shop.work(locks);
        let job_id = shop.enqueue_free(7, "bad", fail()).await;
        let first = until_dead(locks, job_id).await;
        worker.stop().await;

        let guard = hold(fixture.another_manager(), 7).await;
        shop.enqueue(7, "meanwhile", Action::Succeed).await;
        assert!(queue.retry(job_id).await.unwrap());
        let job = get_job(locks, job_id).await;
        assert_eq!((job.cause(), job.attempts_made()), (None, 0), "{job:?}");
        assert_eq!(counts(locks).await[3], 0);
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        guard.release().await.unwrap();
        let worker = shop.work(locks);
        until_done(locks, last).await;
        assert_eq!(shop.started(), ["bad", "meanwhile", "bad", "last"]);
        let second = until_dead(locks, job_id).await;
        assert!(second.died_at() > first.died_at());
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn retry_wakes_worker_if_lock_is_free() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let worker = shop.work(locks);
        let job_id = shop.enqueue_free(7, "bad", fail()).await;
        until_dead(locks, job_id).await;
        assert!(fixture.another_manager().queue().retry(job_id).await.unwrap());
        shop.until_started(2).await;
        until_dead(locks, job_id).await;
        worker.stop().await;
    })
    .await;
}

/// Creates `count` dead letters, each with its own key.
async fn dead_letters(fixture: &Fixture, shop: &Shop, count: u64) -> Vec<JobId> {
    let worker = shop.work(fixture.manager());
    let mut job_ids = Vec::new();
    for order in 0..count {
        let name = format!("bad {order}");
        job_ids.push(shop.enqueue_free(order, &name, fail()).await);
    }
    for job_id in &job_ids {
        until_dead(fixture.manager(), *job_id).await;
    }
    worker.stop().await;
    job_ids
}

#[tokio::test]
async fn retry_all_requeues_every_dead_letter() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_ids = dead_letters(&fixture, &shop, 4).await;
        let queue = locks.queue();
        assert_eq!(queue.retry_all().await.unwrap(), 4);
        assert_eq!(counts(locks).await[3], 0);
        assert_eq!(waiting(locks).await, 4);
        let worker = shop.work(locks);
        for job_id in job_ids {
            until_dead(locks, job_id).await;
        }
        assert_eq!(shop.started().len(), 8);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn purge_deletes_only_dead_letters_older_than_given_age() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let old = dead_letters(&fixture, &shop, 3).await;
        let queue = locks.queue();
        assert_eq!(queue.purge(Duration::from_secs(3600)).await.unwrap(), 0);
        assert_eq!(queue.purge(Duration::MAX).await.unwrap(), 0);
        assert_eq!(counts(locks).await[3], 3);
        let last = queue.list(JobState::Dead, 0, 1).await.unwrap()[0].died_at().unwrap();
        tokio::time::sleep(ms(1_500)).await;
        let fresh = dead_letters(&fixture, &shop, 1).await.remove(0);
        // The cutoff lies between the old dead letters and the fresh one. The servers use this
        // machine's clock.
        let between = last + ms(750);
        assert_eq!(queue.purge(between.elapsed().unwrap()).await.unwrap(), 3);
        for job_id in old {
            assert_eq!(queue.get(job_id).await.unwrap(), None);
            assert_eq!(until_ended(locks, job_id).await, JobOutcome::Cancelled);
        }
        assert_eq!(queue.list(JobState::Dead, 0, 10).await.unwrap()[0].id(), fresh);
        shop.enqueue_free(7, "waits", Action::Succeed).await;
        assert_eq!(queue.purge(Duration::ZERO).await.unwrap(), 1);
        assert_eq!(counts(locks).await, [1, 0, 0, 0]);
    })
    .await;
}
