//! A server that is killed and restarts with all of its data or with none.

use lock_runtime::LockManager;
use lock_runtime::jobs::{FailureReason, JobId, JobOutcome};
use lock_tests::{Backend, RedisServer, TIMEOUT, eventually, on_each_server};

use crate::support::{Action, Shop, assert_exclusive, counts, fail, hold, key, until_dead, until_done, until_ended};

/// Waits until the job is done, and ignores errors meanwhile.
async fn until_done_despite_outage(locks: &LockManager, job_id: JobId) {
    let queue = locks.queue();
    let what = format!("the job {job_id} is done");
    eventually(&what, TIMEOUT, async || {
        queue.wait(job_id).await.is_ok_and(|end| end == JobOutcome::Done)
    })
    .await;
}

/// Waits until the manager has its connection back.
async fn connected(locks: &LockManager) {
    let queue = locks.queue();
    eventually("the server is back", TIMEOUT, async || queue.counts().await.is_ok()).await;
}

#[on_each_server]
#[tokio::test]
async fn restart_of_durable_server_loses_no_job(backend: Backend) {
    let mut server = backend.start_durable();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let worker = shop.work(&locks);
    let bad = shop.enqueue_free(9, "bad", fail()).await;
    until_dead(&locks, bad).await;
    worker.stop().await;
    let mut job_ids = Vec::new();
    for order in 0..4 {
        let guard = hold(&locks, order).await;
        for number in 0..8 {
            job_ids.push(
                shop.enqueue(order, &format!("{order}: {number}"), Action::Succeed)
                    .await,
            );
        }
        guard.release().await.unwrap();
    }
    // PostgreSQL flushes a release only with the next grant.
    let _flushed = hold(&locks, 9).await;
    let before = job_contents(&locks, &job_ids).await;
    server.restart();
    connected(&locks).await;
    let [due, retrying, running, dead] = counts(&locks).await;
    assert_eq!((due + retrying, running, dead), (32, 0, 1));
    assert_eq!(job_contents(&locks, &job_ids).await, before);
    let letter = locks.queue().get(bad).await.unwrap().unwrap();
    assert_eq!(letter.cause(), Some(FailureReason::Failed));
    let worker = shop.work(&locks);
    for job_id in job_ids {
        until_done(&locks, job_id).await;
    }
    for order in 0..4 {
        let mut ended = shop.finished();
        ended.retain(|name| name.starts_with(&format!("{order}: ")));
        let expected: Vec<_> = (0..8).map(|number| format!("{order}: {number}")).collect();
        assert_eq!(ended, expected);
    }
    worker.stop().await;
}

/// The key, arguments and enqueue time of each job.
async fn job_contents(locks: &LockManager, job_ids: &[JobId]) -> Vec<(String, String, std::time::SystemTime)> {
    let mut jobs = Vec::new();
    for job_id in job_ids {
        let job = locks.queue().get(*job_id).await.unwrap().unwrap();
        jobs.push((job.key().to_string(), job.arguments().to_owned(), job.enqueued_at()));
    }
    jobs
}

#[on_each_server]
#[tokio::test]
async fn jobs_keep_order_across_server_restarts(backend: Backend) {
    let mut server = backend.start_durable();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let mut job_ids = Vec::new();
    for order in 0..3 {
        for number in 0..10 {
            let name = format!("{order}: {number}");
            job_ids.push(shop.enqueue_retrying(order, &name, Action::Sleep { ms: 15 }).await);
        }
    }
    let worker = shop.work(&locks);
    for started in [4, 14] {
        let what = format!("{started} jobs have started");
        eventually(&what, TIMEOUT, async || shop.started().len() >= started).await;
        server.restart();
    }
    for job_id in job_ids {
        until_done_despite_outage(&locks, job_id).await;
    }
    for order in 0..3 {
        let prefix = format!("{order}: ");
        let mut started = shop.started();
        started.retain(|name| name.starts_with(&prefix));
        assert!(started.is_sorted(), "{started:?}");
        started.dedup();
        assert_eq!(started.len(), 10, "{started:?}");
    }
    assert_exclusive(&shop);
    connected(&locks).await;
    assert_eq!(counts(&locks).await, [0; 4]);
    worker.stop().await;
}

#[on_each_server]
#[tokio::test]
async fn job_running_during_restart_is_settled_and_runs_once(backend: Backend) {
    let mut server = backend.start_durable();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let job_id = shop.enqueue_retrying(7, "job", Action::Gate).await;
    let worker = shop.work(&locks);
    shop.until_running(1).await;
    server.restart();
    shop.open_gate(1);
    until_done_despite_outage(&locks, job_id).await;
    assert_eq!(shop.runs("job"), 1);
    worker.stop().await;
}

#[on_each_server]
#[tokio::test]
async fn worker_runs_new_jobs_after_server_loses_all_data(backend: Backend) {
    let mut server = backend.start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let worker = shop.work(&locks);
    let _held = hold(&locks, 1).await;
    let lost = shop.enqueue(1, "lost", Action::Succeed).await;
    server.restart_empty();
    connected(&locks).await;
    assert_eq!(locks.queue().wait(lost).await.unwrap(), JobOutcome::Unknown);
    let job_id = shop.enqueue_retrying(7, "comes", Action::Succeed).await;
    until_done_despite_outage(&locks, job_id).await;
    assert_eq!(shop.runs("comes"), 1);
    // The restart also freed the lock, so a worker that had just leased the job may have run it.
    assert!(shop.runs("lost") <= 1);
    worker.stop().await;
}

#[tokio::test]
async fn scripts_are_reloaded_after_script_flush() {
    let server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let worker = shop.work(&locks);
    for round in 0..4 {
        server.cli(&["SCRIPT", "FLUSH"]);
        let action = [Action::Succeed, fail()][round % 2].clone();
        let job_id = shop.enqueue_free(7, "job", action).await;
        server.cli(&["SCRIPT", "FLUSH"]);
        until_ended(&locks, job_id).await;
    }
    assert_eq!(counts(&locks).await, [0, 0, 0, 2]);
    assert!(locks.inspect(key(7)).await.unwrap().is_none());
    worker.stop().await;
}
