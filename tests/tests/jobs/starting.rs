//! A worker needs state values for its functions, and valid settings.

use std::future::{pending, ready};

use lock_runtime::{LockError, LockManager};
use lock_tests::{RedisServer, each_backend};

use crate::functions::{ship_by_default, ship_short_delay, ship_with_receipt};
use crate::support::{Action, Shop, WorkerTask, counts, hold, ms, promptly, until_done};

#[tokio::test]
async fn a_worker_finds_all_functions_by_itself() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        shop.enqueue(7, "ship", Action::Succeed).await;
        ship_short_delay(&shop, 7, "ship soon".into(), Action::Succeed)
            .await
            .unwrap();
        ship_by_default(&shop, 7).await.unwrap();
        ship_with_receipt(&shop, 7).await.unwrap();
        let last = shop.enqueue(7, "last", Action::Succeed).await;
        let worker = shop.work(locks);
        guard.release().await.unwrap();
        until_done(locks, last).await;
        assert_eq!(
            shop.finished(),
            ["ship", "ship soon", "by default", "with receipt", "last"]
        );
        worker.stop().await;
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
async fn worker_with_invalid_settings_fails_to_start() {
    let locks = LockManager::in_memory();
    for (worker, parts) in [
        (locks.worker().concurrency(0), &["`concurrency` is 0"][..]),
        (locks.worker().job_ttl(ms(499)), &["499ms", "500ms"]),
    ] {
        let result = promptly("the worker fails", worker.run_until(pending::<()>())).await;
        let error = result.unwrap_err();
        assert!(matches!(error, LockError::InvalidWorker { .. }), "{error:?}");
        assert!(parts.iter().all(|part| error.to_string().contains(part)), "{error}");
    }
}

#[tokio::test]
async fn a_worker_that_is_to_stop_already_runs_nothing() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        shop.enqueue_free(7, "job", Action::Succeed).await;
        let worker = shop.worker(locks);
        promptly("it stops", worker.run_until(ready(()))).await.unwrap();
        assert_eq!(counts(locks).await[3], 0);
        // It may have been claimed; then it was handed back, or ran to its end.
        assert!(shop.started().len() == shop.finished().len());
    })
    .await;
}

#[tokio::test]
async fn a_worker_of_a_manager_that_is_shut_down_ends_at_once() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let worker = shop.worker(locks);
        locks.shutdown(ms(100)).await;
        // Without work or with an error, but not never.
        let _ = promptly("it ends", worker.run_until(pending::<()>())).await;
    })
    .await;
}

#[tokio::test]
async fn a_worker_starts_while_its_backend_is_away_and_works_when_it_comes_back() {
    let mut server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    server.kill();
    let worker = shop.work(&locks);
    tokio::time::sleep(ms(300)).await;
    assert!(worker.is_running());
    server.restart();
    let other = LockManager::connect(&server.url()).await.unwrap();
    let ticket = shop.with_manager(&other).enqueue_free(7, "job", Action::Succeed).await;
    until_done(&other, ticket).await;
    worker.stop().await;
}
