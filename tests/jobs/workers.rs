//! A worker's settings, state values and concurrency, and several workers on one queue.

use std::future::{pending, ready};

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager};
use lock_tests::each_backend;

use crate::support::{Action, Shop, WorkerTask, assert_exclusive, counts, get_job, ms, promptly, until_done};

#[tokio::test]
async fn later_worker_state_replaces_state_of_same_type() {
    each_backend(async |fixture| {
        let (first, last) = (Shop::new(fixture.manager()), Shop::new(fixture.manager()));
        let job_id = first.enqueue_free(7, "job", Action::Succeed).await;
        let worker = fixture.manager().worker().state(first.clone()).state(last.clone());
        let worker = WorkerTask::start(worker);
        until_done(fixture.manager(), job_id).await;
        assert_eq!((first.runs("job"), last.runs("job")), (0, 1));
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn worker_with_invalid_settings_fails_to_start() {
    let locks = LockManager::in_memory();
    for (worker, parts) in [
        (locks.worker().concurrency(0), &["`concurrency` is 0"][..]),
        (locks.worker().poll_interval(ms(0)), &["`poll_interval` is 0"]),
        (locks.worker().job_ttl(ms(499)), &["499ms", "500ms"]),
    ] {
        let result = promptly("the worker fails", worker.run_until(pending::<()>())).await;
        let error = result.unwrap_err();
        assert!(matches!(error, LockError::InvalidWorker { .. }), "{error:?}");
        assert!(parts.iter().all(|part| error.to_string().contains(part)), "{error}");
    }
}

#[tokio::test]
async fn worker_stopped_before_start_leaves_no_body_unfinished() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        shop.enqueue_free(7, "job", Action::Succeed).await;
        let worker = shop.worker(locks);
        promptly("it stops", worker.run_until(ready(()))).await.unwrap();
        assert_eq!(counts(locks).await[3], 0);
        // The worker may have started the job, but must not leave it half done.
        assert!(shop.started().len() == shop.finished().len());
    })
    .await;
}

#[tokio::test]
async fn worker_that_starts_after_shutdown_ends_without_error() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let worker = shop.worker(locks);
        locks.shutdown(ms(100)).await;
        promptly("it ends", worker.run()).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn two_workers_share_jobs() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let first = shop.enqueue_free(1, "one", Action::Gate).await;
        let second = shop.enqueue_free(2, "two", Action::Gate).await;
        let one = WorkerTask::start(shop.worker(locks).concurrency(1));
        let two = WorkerTask::start(shop.worker(fixture.another_manager()).concurrency(1));
        shop.until_running(2).await;
        let mut workers = Vec::new();
        for job_id in [first, second] {
            let job = get_job(locks, job_id).await;
            workers.push(job.worker().unwrap().to_owned());
        }
        workers.sort();
        assert_eq!(workers, ["one", "two"]);
        shop.open_gate(2);
        until_done(locks, first).await;
        until_done(locks, second).await;
        one.stop().await;
        two.stop().await;
    })
    .await;
}

#[tokio::test]
async fn competing_workers_run_each_job_once() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let workers = [one, two, one, two].map(|locks| shop.work(locks));
        let mut job_ids = Vec::new();
        for order in 0..20 {
            // Each release wakes all workers.
            job_ids.push(
                shop.enqueue_free(order, &order.to_string(), Action::Sleep { ms: 1 })
                    .await,
            );
        }
        for (order, job_id) in job_ids.into_iter().enumerate() {
            until_done(one, job_id).await;
            assert_eq!(shop.runs(&order.to_string()), 1, "job {order}");
        }
        join_all(workers.map(WorkerTask::stop)).await;
        assert_eq!(shop.started().len(), 20);
        assert_exclusive(&shop);
    })
    .await;
}

#[tokio::test]
async fn worker_respects_its_concurrency_limit() {
    each_backend(async |fixture| {
        let locks = fixture.manager();
        let (default, limited) = (Shop::new(locks), Shop::new(locks));
        for (shop, worker, limit) in [
            (&default, default.worker(locks), 16),
            (&limited, limited.worker(locks).concurrency(3), 3),
        ] {
            let jobs = limit + 2;
            join_all((0..jobs as u64).map(|order| shop.enqueue_free(order, "gate", Action::Gate))).await;
            let worker = WorkerTask::start(worker);
            // Each body that finishes lets one more start.
            for started in limit..=jobs {
                shop.until_started(started).await;
                shop.open_gate(1);
            }
            shop.open_gate(jobs);
            worker.stop().await;
            assert_eq!((shop.max_running(), shop.finished().len()), (limit, jobs));
        }
    })
    .await;
}
