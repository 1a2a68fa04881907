//! A worker needs state values for its functions, and valid settings.

use std::future::{pending, ready};

use lock_runtime::jobs::{FailureReason, Worker};
use lock_runtime::{LockError, LockManager};
use lock_tests::{RedisServer, TIMEOUT, each_backend, eventually};

use crate::functions::{ship_by_default, ship_many_attempts, ship_short_delay, ship_with_receipt};
use crate::support::{Action, Shop, WorkerTask, counts, hold, ms, promptly, until_done};

/// What is wrong with a worker that must not start.
async fn refusal(worker: Worker) -> String {
    let refused = promptly("the worker refuses to start", worker.run_until(pending::<()>())).await;
    match refused {
        Err(error @ LockError::InvalidWorker { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_worker_finds_all_functions_by_itself() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let guard = hold(fixture.another_manager(), 7).await;
        shop.enqueue(7, "ship", Action::Succeed).await;
        ship_short_delay(&shop, 7, "ship soon".into(), Action::Succeed)
            .await
            .unwrap();
        ship_by_default(&shop, 7).await.unwrap();
        ship_with_receipt(&shop, 7).await.unwrap();
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        let worker = shop.work(fixture.manager());
        guard.release().await.unwrap();
        until_done(fixture.manager(), last).await;
        assert_eq!(
            shop.finished(),
            ["ship", "ship soon", "by default", "with receipt", "last"]
        );
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_call_whose_state_a_worker_lacks_is_left_to_one_that_has_it() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let guard = hold(fixture.another_manager(), 7).await;
        let outcome = ship_many_attempts(&shop, 7, "job".into(), Action::Succeed)
            .await
            .unwrap();
        let ticket = outcome.ticket().expect("the lock is taken");
        guard.release().await.unwrap();
        // A state of another type is none.
        let without = WorkerTask::start(fixture.manager().worker().state(7_u32));
        let queue = fixture.manager().queue();
        eventually(
            "it is left to others, and what that worker lacks is told",
            TIMEOUT,
            async || {
                let job = queue.get(ticket).await.unwrap().expect("it is not over");
                let error = job.last_error().unwrap_or_default();
                job.cause() == Some(FailureReason::MissingState) && error.contains("Shop") && error.contains(".state(")
            },
        )
        .await;
        without.stop().await;
        let with = shop.work(fixture.another_manager());
        until_done(fixture.manager(), ticket).await;
        assert_eq!(shop.runs("job"), 1);
        with.stop().await;
    })
    .await;
}

#[tokio::test]
async fn the_last_state_of_a_type_counts() {
    each_backend(async |fixture| {
        let (first, last) = (Shop::new(fixture.manager()), Shop::new(fixture.manager()));
        let ticket = first.enqueue_free(7, "job", Action::Succeed).await;
        let worker = fixture
            .manager()
            .worker()
            .state(first.clone())
            .state(7_u32)
            .state(last.clone());
        let worker = WorkerTask::start(worker);
        until_done(fixture.manager(), ticket).await;
        assert_eq!((first.runs("job"), last.runs("job")), (0, 1));
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_worker_with_a_concurrency_of_zero_refuses_to_start() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let error = refusal(shop.worker(fixture.manager()).concurrency(0)).await;
        assert!(error.contains("`concurrency` is 0"), "{error}");
    })
    .await;
}

#[tokio::test]
async fn a_worker_with_too_short_a_job_ttl_refuses_to_start() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let error = refusal(shop.worker(fixture.manager()).job_ttl(ms(499))).await;
        assert!(error.contains("499ms") && error.contains("500ms"), "{error}");
    })
    .await;
}

#[tokio::test]
async fn a_worker_that_is_to_stop_already_runs_nothing() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        shop.enqueue_free(7, "job", Action::Succeed).await;
        let worker = shop.worker(fixture.manager());
        promptly("it stops", worker.run_until(ready(()))).await.unwrap();
        assert_eq!(counts(fixture.manager()).await[3], 0);
        // It may have been claimed; then it was handed back, or ran to its end.
        assert!(shop.started().len() == shop.finished().len());
    })
    .await;
}

#[tokio::test]
async fn a_worker_of_a_manager_that_is_shut_down_ends_at_once() {
    each_backend(async |fixture| {
        let shop = Shop::new(fixture.manager());
        let worker = shop.worker(fixture.manager());
        fixture.manager().shutdown(ms(100)).await;
        // Without work or with an error, but not never.
        let _ = promptly("it ends", worker.run_until(pending::<()>())).await;
    })
    .await;
}

#[tokio::test]
async fn a_worker_starts_while_its_backend_is_away_and_works_when_it_comes_back() {
    let mut fixture_server = RedisServer::start();
    let locks = LockManager::connect(&fixture_server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    fixture_server.kill();
    let worker = shop.work(&locks);
    tokio::time::sleep(ms(300)).await;
    assert!(worker.is_running());
    fixture_server.restart();
    let other = LockManager::connect(&fixture_server.url()).await.unwrap();
    let ticket = shop.with_manager(&other).enqueue_free(7, "job", Action::Succeed).await;
    until_done(&other, ticket).await;
    worker.stop().await;
}
