//! Inspecting jobs: counts, lists, states and outcomes.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use lock_runtime::LockManager;
use lock_runtime::jobs::{Cancellation, Job, JobId, JobOutcome, JobState};
use lock_tests::{Stopwatch, TIMEOUT, each_backend, eventually, spawn};

use crate::functions::ship_short_delay;
use crate::support::{Action, Shop, counts, fail, hold, key, ms, promptly, unknown_id, until_dead, until_ended};

#[tokio::test]
async fn counts_report_jobs_by_state() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        assert_eq!(counts(locks).await, [0; 4]);
        assert_eq!(locks.queue().counts().await.unwrap().oldest_due, None);

        let worker = shop.work(locks);
        let bad = shop.enqueue_free(1, "bad", fail()).await;
        until_dead(locks, bad).await;
        shop.enqueue_free(2, "runs", Action::Gate).await;
        shop.until_running(1).await;
        let _three = hold(fixture.another_manager(), 3).await;
        shop.enqueue(3, "waits", Action::Succeed).await;
        shop.enqueue(3, "waits too", Action::Succeed).await;
        shop.enqueue_free(4, "is retried in an hour", Action::Recover).await;
        eventually("all are counted", TIMEOUT, async || {
            counts(fixture.another_manager()).await == [2, 1, 1, 1]
        })
        .await;
        shop.open_gate(1);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn due_job_is_listed_and_its_age_grows() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let _held = hold(fixture.another_manager(), 7).await;
        let outcome = ship_short_delay(&shop, 7, "soon".into(), Action::Succeed)
            .await
            .unwrap();
        let queue = locks.queue();
        let page = queue.list(JobState::Due, 0, 10).await.unwrap();
        assert_eq!(page.len(), 1);
        assert_eq!(Some(page[0].id()), outcome.id());
        assert_eq!(page[0].state(), JobState::Due);
        let age = queue.counts().await.unwrap().oldest_due.unwrap();
        assert!(age < TIMEOUT, "{age:?}");
        eventually("the age of the job grows", TIMEOUT, async || {
            let oldest = queue.counts().await.unwrap().oldest_due;
            oldest.is_some_and(|oldest| oldest > age + ms(20))
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn list_and_get_return_details_of_due_job() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let _held = hold(fixture.another_manager(), 7).await;
        let before = SystemTime::now() - ms(1_000);
        let job_id = shop.enqueue(7, "job", Action::Succeed).await;
        let queue = locks.queue();
        let page = queue.list(JobState::Due, 0, 10).await.unwrap();
        assert_eq!(page.len(), 1);
        let job = &page[0];
        assert_eq!((job.lease_expires_at(), job.died_at()), (None, None));
        assert_eq!(Some(job), queue.get(job_id).await.unwrap().as_ref());
        assert_eq!(job.id(), job_id);
        assert_eq!(job.key().as_str(), key(7));
        assert_eq!((job.attempts_made(), job.max_attempts()), (0, 20));
        assert!(job.enqueued_at() >= before && job.enqueued_at() <= SystemTime::now() + ms(1_000));
        assert_eq!(job.next_attempt_at(), Some(job.enqueued_at()));
        for other in [JobState::Retrying, JobState::Running, JobState::Dead] {
            assert_eq!(queue.list(other, 0, 10).await.unwrap(), []);
        }
    })
    .await;
}

#[tokio::test]
async fn paginated_list_returns_each_job_once_in_order() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let mut guards = Vec::new();
        let mut job_ids = HashSet::new();
        for order in 0..10 {
            guards.push(hold(fixture.another_manager(), order).await);
            job_ids.insert(shop.enqueue(order, &format!("job {order}"), Action::Succeed).await);
        }
        let queue = locks.queue();
        let mut seen = Vec::new();
        for (offset, length) in [(0, 4), (4, 4), (8, 2), (12, 0)] {
            let page = queue.list(JobState::Due, offset, 4).await.unwrap();
            assert_eq!(page.len(), length);
            seen.extend(page);
        }
        assert!(seen.is_sorted_by_key(Job::next_attempt_at));
        assert_eq!(seen.iter().map(Job::id).collect::<HashSet<_>>(), job_ids);
        assert_eq!(queue.list(JobState::Due, 0, 0).await.unwrap(), []);
        assert_eq!(queue.list(JobState::Due, 0, u32::MAX).await.unwrap().len(), 10);
    })
    .await;
}

#[tokio::test]
async fn queue_operations_report_unknown_id_as_missing() {
    each_backend(async |fixture| {
        let (queue, job_id) = (fixture.manager().queue(), unknown_id());
        assert_eq!(queue.get(job_id).await.unwrap(), None);
        assert_eq!(until_ended(fixture.manager(), job_id).await, JobOutcome::Unknown);
        assert_eq!(queue.cancel(job_id).await.unwrap(), Cancellation::NotFound);
        assert!(!queue.retry(job_id).await.unwrap());
    })
    .await;
}

/// Returns the outcome from a `Queue::wait` that starts before `action` ends the job.
async fn outcome_after(locks: &LockManager, job_id: JobId, action: impl Future<Output = ()>) -> JobOutcome {
    let queue = locks.queue();
    let mut wait = Box::pin(queue.wait(job_id));
    let early = tokio::time::timeout(ms(200), wait.as_mut()).await;
    assert!(early.is_err(), "{early:?}");
    action.await;
    promptly("the wait is over", wait).await.unwrap()
}

#[tokio::test]
async fn wait_reports_cancellation() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let _held = hold(fixture.another_manager(), 7).await;
        let job_id = shop.enqueue(7, "job", Action::Succeed).await;
        let end = outcome_after(fixture.another_manager(), job_id, async {
            locks.queue().cancel(job_id).await.unwrap();
        });
        assert_eq!(end.await, JobOutcome::Cancelled);
        assert_eq!(until_ended(locks, job_id).await, JobOutcome::Cancelled);
    })
    .await;
}

#[tokio::test]
async fn wait_returns_promptly_when_job_finishes() {
    each_backend(async |fixture| {
        const ROUNDS: u32 = 3;
        let shop = Shop::new(fixture.manager());
        let worker = shop.work(fixture.manager());
        let mut waited = Duration::ZERO;
        for _ in 0..ROUNDS {
            let guard = hold(fixture.another_manager(), 7).await;
            let job_id = shop.enqueue(7, "job", Action::Succeed).await;
            let mut released = Stopwatch::start();
            let end = outcome_after(fixture.another_manager(), job_id, async {
                released = Stopwatch::start();
                guard.release().await.unwrap();
            });
            assert_eq!(end.await, JobOutcome::Done);
            waited += released.elapsed();
        }
        // Without notifications, a wait polls only every two seconds.
        assert!(waited < ROUNDS * ms(1_000), "{waited:?}");
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn all_waiters_get_outcome_of_job() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let guard = hold(fixture.another_manager(), 7).await;
        let job_id = shop.enqueue(7, "job", Action::Succeed).await;
        let waiters: Vec<_> = (0..10)
            .map(|number| {
                let locks = [fixture.manager(), fixture.another_manager()][number % 2];
                let queue = locks.queue();
                spawn(async move { queue.wait(job_id).await })
            })
            .collect();
        // A cancelled wait must affect neither the job nor the other waiters.
        let queue = fixture.manager().queue();
        tokio::time::timeout(ms(100), queue.wait(job_id)).await.unwrap_err();
        let worker = shop.work(fixture.manager());
        guard.release().await.unwrap();
        for waiter in waiters {
            assert_eq!(
                promptly("the wait is over", waiter).await.unwrap().unwrap(),
                JobOutcome::Done
            );
        }
        worker.stop().await;
    })
    .await;
}
