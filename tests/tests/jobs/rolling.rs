//! Workers of two application versions, as in a rolling deploy, or of two applications in one
//! namespace. The old worker has the state for only one function, [`bill`].

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_runtime::jobs::{FailureReason, JobOutcome, JobState, Ticket};
use lock_tests::{RedisServer, TIMEOUT, each_backend, eventually};

use crate::child::{Child, enqueue_in_child};
use crate::functions::{Ledger, bill};
use crate::support::{
    Action, Shop, WorkerTask, enqueue_with, get_job, old_worker, promptly, until_done, until_unsupported,
};

const MINUTE: Duration = Duration::from_secs(60);

/// Enqueues a job that every worker supports, and leaves its lock free.
async fn enqueue_bill(shop: &Shop, locks: &LockManager, order: u64) -> Ticket {
    let ledger = Ledger(shop.with_manager(locks));
    enqueue_with(locks, &format!("bill:{order}"), bill(&ledger, order)).await
}

#[tokio::test]
async fn an_old_worker_leaves_new_calls_to_a_new_one_which_has_them_at_once() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let old = WorkerTask::start(old_worker(&shop, locks));
        let first = shop.enqueue_free(7, "first", Action::Succeed).await;
        until_unsupported(locks, 1).await;
        let second = shop.enqueue_free(7, "second", Action::Succeed).await;

        // An operator sees what it waits for.
        let [job] = &locks.queue().list(JobState::Unsupported, 0, 10).await.unwrap()[..] else {
            panic!("one call is listed");
        };
        assert_eq!((job.ticket(), job.attempts_made()), (first, 0));
        assert_eq!(job.cause(), Some(FailureReason::MissingState));
        for part in ["jobs::functions::ship", "Shop", ".state("] {
            assert!(job.last_error().unwrap().contains(part), "{job:?}");
        }
        let age = SystemTime::now().duration_since(job.unsupported_since().unwrap());
        let age = age.unwrap_or_default();
        assert!(age < TIMEOUT, "{age:?}");
        // The old worker continues with what it knows.
        until_done(locks, enqueue_bill(&shop, locks, 7).await).await;

        let new = shop.work(fixture.another_manager());
        until_done(locks, second).await;
        assert_eq!(shop.finished(), ["bill", "first", "second"]);
        // While both are there, too: sooner than any worker looks without having been told.
        for order in 0..6 {
            let ticket = shop.enqueue_free(order, "at once", Action::Succeed).await;
            until_done(locks, ticket).await;
        }
        assert_eq!(locks.queue().counts().await.unwrap().dead, 0);
        old.stop().await;
        new.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_thousand_new_calls_hold_up_neither_an_old_worker_nor_a_new_one() {
    // More than two polls can return.
    const JOBS: u64 = 250;
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let orders: Vec<u64> = (0..JOBS).collect();
        let mut tickets = Vec::new();
        for some in orders.chunks(50) {
            let some = some
                .iter()
                .map(|order| shop.enqueue_free(*order, "new", Action::Succeed));
            tickets.extend(join_all(some).await);
        }
        let known = enqueue_bill(&shop, locks, 7).await;
        let old = WorkerTask::start(old_worker(&shop, locks));
        // Deadlines for progress, not for all of the work.
        for goal in (50..=JOBS).step_by(50) {
            let unsupported = async || locks.queue().counts().await.unwrap().unsupported;
            eventually("more are set aside", TIMEOUT, async || unsupported().await >= goal).await;
        }
        until_done(locks, known).await;
        until_unsupported(locks, JOBS).await;
        // Behind all of them.
        until_done(locks, enqueue_bill(&shop, locks, 8).await).await;

        let new = shop.work(fixture.another_manager());
        for goal in (50..=orders.len()).step_by(50) {
            eventually("more have run", TIMEOUT, async || shop.runs("new") >= goal).await;
        }
        for some in tickets.chunks(50) {
            join_all(some.iter().map(|ticket| until_done(locks, *ticket))).await;
        }
        assert_eq!(shop.runs("new"), orders.len());
        old.stop().await;
        new.stop().await;
    })
    .await;
}

#[tokio::test]
async fn two_programs_that_share_a_namespace_run_their_own_calls() {
    let server = RedisServer::start();
    let builder = LockManager::builder().url(server.url()).namespace("shared:");
    let locks = builder.connect().await.unwrap();
    let shop = Shop::new(&locks);
    let ours = shop.work(&locks);
    // The functions of the other program are not linked into this one.
    let theirs = enqueue_in_child(&server, "shared:", 1, &["one", "two", "three"]);
    until_unsupported(&locks, 1).await;
    let job = get_job(&locks, theirs[0]).await;
    assert_eq!(job.cause(), Some(FailureReason::UnknownFunction));
    assert!(job.last_error().unwrap().contains("test_child::queue::deliver"));
    let worker = Child::work(&server.url(), &server, "shared:");
    for ticket in theirs {
        until_done(&locks, ticket).await;
    }
    for order in 0..4 {
        let ticket = shop.enqueue_free(order, "ours", Action::Succeed).await;
        until_done(&locks, ticket).await;
    }
    worker.finish();
    ours.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_call_that_nobody_has_known_for_an_hour_is_a_dead_letter_and_lets_the_next_one_run() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let ticket = shop.enqueue_free(7, "unknown", Action::Succeed).await;
    let old = WorkerTask::start(old_worker(&shop, &locks));
    until_unsupported(&locks, 1).await;
    tokio::time::sleep(59 * MINUTE).await;
    assert_eq!(get_job(&locks, ticket).await.state(), JobState::Unsupported);
    tokio::time::sleep(2 * MINUTE).await;
    let job = get_job(&locks, ticket).await;
    assert_eq!((job.state(), job.attempts_made()), (JobState::Dead, 0));
    assert_eq!(job.cause(), Some(FailureReason::MissingState));
    let error = job.last_error().unwrap();
    assert!(error.contains("an hour") && error.contains("::ship"), "{error}");

    let new = shop.work(&locks);
    assert!(locks.queue().retry(ticket).await.unwrap());
    until_done(&locks, ticket).await;
    old.stop().await;
    new.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_worker_had_no_room_for_an_hour_is_no_dead_letter() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let busy = WorkerTask::start(shop.worker(&locks).concurrency(1));
    shop.enqueue_free(1, "long", Action::Gate).await;
    shop.until_running(1).await;
    let ticket = shop.enqueue_free(7, "patient", Action::Succeed).await;
    let old = WorkerTask::start(old_worker(&shop, &locks));
    until_unsupported(&locks, 1).await;
    tokio::time::sleep(180 * MINUTE).await;
    assert_eq!(get_job(&locks, ticket).await.state(), JobState::Unsupported);
    shop.open_gate(1);
    let end = promptly("it runs", locks.queue().wait(ticket)).await.unwrap();
    assert_eq!(end, JobOutcome::Done);
    old.stop().await;
    busy.stop().await;
}
