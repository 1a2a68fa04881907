//! A job that waits for its lock takes no slot, is not running, and does not starve.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_runtime::jobs::{Cancellation, JobState};
use lock_tests::common::{LONG, can_acquire};
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually, poll_until};
use tokio::time::{sleep, timeout};

use crate::functions::{ship_short_hold, ship_with_pause};
use crate::support::{Action, Shop, WorkerTask, counts, get_job, hold, key, ms, until_done, until_postponed};

#[tokio::test]
async fn jobs_of_held_keys_delay_no_job_of_free_key() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let _import = fixture
            .another_manager()
            .lock_all((0..30).map(key))
            .acquire()
            .await
            .unwrap();
        join_all((0..30).map(|order| shop.enqueue(order, "held", Action::Succeed))).await;
        let free = shop.enqueue_free(99, "free", Action::Succeed).await;
        let worker = WorkerTask::start(shop.worker(locks).concurrency(2));
        until_done(locks, free).await;
        // Waiting jobs do not use the grace period.
        worker.stop().await;
        assert_eq!(counts(locks).await, [30, 0, 0, 0]);
    })
    .await;
}

#[tokio::test]
async fn job_that_is_cancelled_while_it_waits_never_starts() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let (worker, guard) = (shop.work(locks), hold(fixture.another_manager(), 7).await);
        let first = shop.enqueue(7, "cancelled", Action::Succeed).await;
        until_postponed(locks, first).await;
        assert_eq!(get_job(locks, first).await.state(), JobState::Due);
        assert_eq!(locks.queue().cancel(first).await.unwrap(), Cancellation::Cancelled);
        guard.release().await.unwrap();
        // This waits behind the cancelled job, whose worker has not heard of the cancellation.
        until_done(locks, shop.enqueue_free(7, "second", Action::Succeed).await).await;
        worker.stop().await;
        assert_eq!(shop.started(), ["second"]);
    })
    .await;
}

#[tokio::test]
async fn full_worker_gives_back_lock_and_job() {
    each_backend(async |fixture| {
        let (locks, other, shop) = (
            fixture.manager(),
            fixture.another_manager(),
            Shop::new(fixture.manager()),
        );
        let (full, guard) = (
            WorkerTask::start(shop.worker(locks).concurrency(1)),
            hold(other, 7).await,
        );
        let job_id = shop.enqueue(7, "waits", Action::Succeed).await;
        until_postponed(locks, job_id).await;
        shop.enqueue_free(8, "fills", Action::Hang).await;
        shop.until_running(1).await;
        guard.release().await.unwrap();
        eventually("the lock is free", TIMEOUT, async || can_acquire(other, &key(7)).await).await;
        assert_eq!(shop.started(), ["fills"]);
        let idle = shop.work(other);
        until_done(locks, job_id).await;
        idle.stop().await;
        full.abort().await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn job_runs_although_its_worker_and_its_lock_are_always_busy() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    // The slot is free only in the middle of a caller's turn.
    let take_turns = async |_| loop {
        locks.lock(key(7)).wait_forever().run(sleep(ms(40_000))).await.unwrap();
    };
    poll_until(join_all((0..2).map(take_turns)), async {
        sleep(ms(1_000)).await;
        let job_id = shop.enqueue(7, "job", Action::Succeed).await;
        shop.enqueue_free(8, "first", Action::Sleep { ms: 5_000 }).await;
        for _ in 0..100 {
            shop.enqueue_free(8, "fills", Action::Sleep { ms: 40_350 }).await;
        }
        let _worker = WorkerTask::start(shop.worker(&locks).concurrency(1));
        timeout(LONG, locks.queue().wait(job_id)).await.unwrap().unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn jobs_above_limit_take_turns_in_waiting() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let guards = join_all((0..1_020).map(|order| hold(&locks, order))).await;
    join_all((0..1_020).map(|order| shop.enqueue(order, "job", Action::Succeed))).await;
    let _worker = shop.work(&locks);
    sleep(ms(100)).await;
    assert_eq!(counts(&locks).await, [1_000, 20, 0, 0]);
    sleep(ms(2_000)).await;
    drop(guards);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(shop.finished().len(), 1_020);
}

#[tokio::test]
async fn full_redis_drains() {
    let fixture = Fixture::redis().await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let guard = hold(fixture.another_manager(), 7).await;
    let held = shop.enqueue(7, "held", Action::Succeed).await;
    let free = shop.enqueue_free(8, "free", Action::Succeed).await;
    fixture.server().unwrap().cli(&["CONFIG", "SET", "maxmemory", "1"]);
    // The worker's process starts while the server is full.
    let worker = shop.work(&fixture.builder().connect().await.unwrap());
    until_done(locks, free).await;
    until_postponed(locks, held).await;
    guard.release().await.unwrap();
    until_done(locks, held).await;
    worker.stop().await;
}

#[tokio::test(start_paused = true)]
async fn backlog_with_hold_at_least_starves_no_call() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    for _ in 0..20 {
        locks
            .queue()
            .enqueue(ship_with_pause(&shop, 7, "job".into(), Action::Succeed))
            .await
            .unwrap();
    }
    let _worker = shop.work(&locks);
    sleep(ms(500)).await;
    let _guard = hold(&locks, 7).await;
    assert_eq!(shop.finished().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn wait_for_slot_does_not_use_up_max_hold() {
    let locks = LockManager::in_memory();
    let (shop, guard) = (Shop::new(&locks), locks.lock("brief:7").acquire().await.unwrap());
    let job_id = locks
        .queue()
        .enqueue(ship_short_hold(&shop, 7, "job".into(), Action::Sleep { ms: 800 }))
        .await
        .unwrap();
    let _worker = WorkerTask::start(shop.worker(&locks).concurrency(1));
    until_postponed(&locks, job_id).await;
    shop.enqueue_free(8, "fills", Action::Sleep { ms: 500 }).await;
    shop.until_running(1).await;
    drop(guard);
    until_done(&locks, job_id).await;
    assert_eq!(shop.runs("job"), 1);
}

#[tokio::test(start_paused = true)]
async fn cancelled_jobs_do_not_pile_up_in_wait_queue() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let (_worker, guard) = (
        WorkerTask::start(shop.worker(&locks).concurrency(1)),
        hold(&locks, 7).await,
    );
    for _ in 0..5 {
        let job_id = shop.enqueue(7, "cancelled", Action::Succeed).await;
        sleep(ms(50)).await;
        assert_eq!(locks.queue().cancel(job_id).await.unwrap(), Cancellation::Cancelled);
    }
    shop.enqueue_free(8, "fills", Action::Hang).await;
    shop.until_running(1).await;
    drop(guard);
    assert!(timeout(ms(1_000), hold(&locks, 7)).await.is_ok());
}

#[tokio::test]
async fn waiting_calls_go_before_next_job_of_backlog() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        for _ in 0..3 {
            let job = crate::functions::ship(&shop, 7, "job".into(), Action::Gate);
            locks.queue().enqueue(job).await.unwrap();
        }
        let worker = shop.work(locks);
        shop.until_running(1).await;
        let callers = join_all([(); 3].map(|()| fixture.builder().connect())).await;
        let call = async |locks: &Result<LockManager, _>| {
            let request = locks.as_ref().unwrap().lock(key(7)).wait(TIMEOUT);
            // The next job has time to take its position.
            let body = async {
                sleep(ms(300)).await;
                shop.started().len()
            };
            request.run(body).await.unwrap()
        };
        let mut calls = Box::pin(join_all(callers.iter().map(call)));
        let all_wait = async || locks.inspect(key(7)).await.unwrap().unwrap().waiters() == 3;
        poll_until(&mut calls, eventually("the calls wait", TIMEOUT, all_wait)).await;
        // A request's delay makes its waiter look older or younger.
        poll_until(&mut calls, sleep(ms(1_000))).await;
        shop.open_gate(3);
        assert_eq!(calls.await, [1; 3]);
        worker.stop().await;
    })
    .await;
}
