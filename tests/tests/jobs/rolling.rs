//! Workers of two application versions, as in a rolling deploy, or of two applications in one
//! namespace. The old worker has the state for only one function, [`bill`].

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_runtime::jobs::{FailureReason, JobOutcome, JobState, Ticket, Worker};
use lock_tests::{Fixture, Proxy, RedisServer, each_backend, eventually};

use crate::child::{self, Child};
use crate::functions::{Ledger, bill};
use crate::support::{Act, LATE, Shop, Working, done, hold_key, ms, soon, stored};

const MINUTE: Duration = Duration::from_secs(60);

fn old_worker(shop: &Shop, locks: &LockManager) -> Worker {
    locks.worker().state(Ledger(shop.at(locks)))
}

/// Enqueues a job that every worker knows, and whose lock is free.
async fn store_bill(shop: &Shop, locks: &LockManager, order: u64) -> Ticket {
    let guard = hold_key(locks, &format!("bill:{order}")).await;
    let outcome = bill(&Ledger(shop.at(locks)), order).await.unwrap();
    guard.release().await.unwrap();
    outcome.ticket().expect("the lock was taken")
}

/// Waits until so many calls are left to workers that know them.
async fn until_unsupported(locks: &LockManager, count: u64) {
    let what = format!("{count} calls wait for a worker that knows them");
    eventually(&what, LATE, async || {
        locks.queue().counts().await.unwrap().unsupported == count
    })
    .await;
}

#[tokio::test]
async fn an_old_worker_leaves_new_calls_to_a_new_one_which_has_them_at_once() {
    each_backend(async |fixture: Fixture| {
        let (locks, shop) = (fixture.manager(), Shop::on(fixture.manager()));
        let old = Working::start(old_worker(&shop, locks));
        let first = shop.store_free(7, "first", Act::Note).await;
        until_unsupported(locks, 1).await;
        let second = shop.store_free(7, "second", Act::Note).await;

        // An operator sees what it waits for.
        let [call] = &locks.queue().list(JobState::Unsupported, 0, 10).await.unwrap()[..] else {
            panic!("one call is listed");
        };
        assert_eq!((call.ticket(), call.attempts_made()), (first, 0));
        assert_eq!(call.cause(), Some(FailureReason::MissingState));
        assert!(call.last_error().unwrap().contains("queue::functions::ship"));
        let age = SystemTime::now().duration_since(call.unsupported_since().unwrap());
        let age = age.unwrap_or_default();
        assert!(age < LATE, "{age:?}");
        // The old worker continues with what it knows.
        done(locks, store_bill(&shop, locks, 7).await).await;

        let new = shop.work(fixture.another_manager());
        done(locks, second).await;
        assert_eq!(shop.ended(), ["bill", "first", "second"]);
        // While both are there, too: sooner than any worker looks without having been told.
        for order in 0..20 {
            let ticket = shop.store_free(order, "at once", Act::Note).await;
            done(locks, ticket).await;
        }
        assert_eq!(locks.queue().counts().await.unwrap().dead, 0);
        old.stop().await;
        new.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_thousand_new_calls_hold_up_neither_an_old_worker_nor_a_new_one() {
    const CALLS: u64 = 1_000;
    each_backend(async |fixture: Fixture| {
        let (locks, shop) = (fixture.manager(), Shop::on(fixture.manager()));
        let orders: Vec<u64> = (0..CALLS).collect();
        let mut tickets = Vec::new();
        for some in orders.chunks(50) {
            let some = some.iter().map(|order| shop.store_free(*order, "new", Act::Note));
            tickets.extend(join_all(some).await);
        }
        let known = store_bill(&shop, locks, 7).await;
        let old = Working::start(old_worker(&shop, locks));
        // Deadlines for progress, not for all of the work.
        for goal in (50..=CALLS).step_by(50) {
            let unsupported = async || locks.queue().counts().await.unwrap().unsupported;
            eventually("more are set aside", LATE, async || unsupported().await >= goal).await;
        }
        done(locks, known).await;
        until_unsupported(locks, CALLS).await;
        // Behind all of them.
        done(locks, store_bill(&shop, locks, 8).await).await;

        let new = shop.work(fixture.another_manager());
        for goal in (50..=orders.len()).step_by(50) {
            eventually("more have run", LATE, async || shop.runs("new") >= goal).await;
        }
        for some in tickets.chunks(50) {
            join_all(some.iter().map(|ticket| done(locks, *ticket))).await;
        }
        assert_eq!(shop.runs("new"), orders.len());
        old.stop().await;
        new.stop().await;
    })
    .await;
}

#[tokio::test]
async fn workers_that_do_not_know_a_call_do_not_ask_for_it_again_and_again() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let (watched, direct) = (
        LockManager::connect(&proxy.url()).await.unwrap(),
        LockManager::connect(&server.url()).await.unwrap(),
    );
    let shop = Shop::on(&direct);
    let old = [(); 3].map(|()| Working::start(old_worker(&shop, &watched)));
    for order in 0..20 {
        shop.store_free(order, "new", Act::Note).await;
    }
    until_unsupported(&direct, 20).await;
    tokio::time::sleep(ms(500)).await;
    let before = proxy.requests_with("");
    tokio::time::sleep(ms(2_000)).await;
    let requests = proxy.requests_with("") - before;
    assert!(requests <= 18, "{requests} requests of three workers in 2 s");
    for worker in old {
        worker.stop().await;
    }
}

#[tokio::test]
async fn two_programs_that_share_a_namespace_run_their_own_calls() {
    let server = RedisServer::start();
    let builder = LockManager::builder().url(server.url()).namespace("shared:");
    let locks = builder.connect().await.unwrap();
    let shop = Shop::on(&locks);
    let ours = shop.work(&locks);
    // The functions of the other program are not linked into this one.
    let theirs = child::stored(&server, "shared:", 1, &["one", "two", "three"]);
    until_unsupported(&locks, 1).await;
    let call = stored(&locks, theirs[0]).await;
    assert_eq!(call.cause(), Some(FailureReason::UnknownFunction));
    assert!(call.last_error().unwrap().contains("test_child::queue::deliver"));
    let worker = Child::work(&server.url(), &server, "shared:");
    for ticket in theirs {
        done(&locks, ticket).await;
    }
    for order in 0..10 {
        let ticket = shop.store_free(order, "ours", Act::Note).await;
        done(&locks, ticket).await;
    }
    worker.finish();
    ours.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_call_that_nobody_has_known_for_an_hour_is_a_dead_letter_and_lets_the_next_one_run() {
    let locks = LockManager::in_memory();
    let shop = Shop::on(&locks);
    let ticket = shop.store_free(7, "unknown", Act::Note).await;
    let old = Working::start(old_worker(&shop, &locks));
    until_unsupported(&locks, 1).await;
    tokio::time::sleep(59 * MINUTE).await;
    assert_eq!(stored(&locks, ticket).await.state(), JobState::Unsupported);
    tokio::time::sleep(2 * MINUTE).await;
    let call = stored(&locks, ticket).await;
    assert_eq!((call.state(), call.attempts_made()), (JobState::Dead, 0));
    assert_eq!(call.cause(), Some(FailureReason::MissingState));
    let error = call.last_error().unwrap();
    assert!(error.contains("an hour") && error.contains("::ship"), "{error}");

    let new = shop.work(&locks);
    assert!(locks.queue().retry(ticket).await.unwrap());
    done(&locks, ticket).await;
    old.stop().await;
    new.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_worker_had_no_room_for_an_hour_is_no_dead_letter() {
    let locks = LockManager::in_memory();
    let shop = Shop::on(&locks);
    let busy = Working::start(shop.worker(&locks).concurrency(1));
    shop.store_free(1, "long", Act::Gate).await;
    shop.until_inside(1).await;
    let ticket = shop.store_free(7, "patient", Act::Note).await;
    let old = Working::start(old_worker(&shop, &locks));
    until_unsupported(&locks, 1).await;
    tokio::time::sleep(180 * MINUTE).await;
    assert_eq!(stored(&locks, ticket).await.state(), JobState::Unsupported);
    shop.open(1);
    let end = soon("it runs", locks.queue().wait(ticket)).await.unwrap();
    assert_eq!(end, JobOutcome::Done);
    old.stop().await;
    busy.stop().await;
}
