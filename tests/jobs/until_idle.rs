//! `run_until_idle` returns when no job is left that its worker can run now.

use std::time::Duration;

use lock_runtime::LockManager;
use lock_runtime::jobs::{JobState, Report};
use lock_tests::{
    Backend, Fixture, Proxy, TIMEOUT, each_backend, eventually, on_each_server, poll_until, spawn, within,
};
use tokio::time::sleep;

use crate::functions;
use crate::support::{
    Action, BELOW_POLL_INTERVAL, Shop, WorkerTask, counts, fail, get_job, hold, ms, old_worker, until_postponed,
    until_unsupported,
};

const DAY: Duration = Duration::from_secs(86_400);

async fn drain(shop: &Shop, locks: &LockManager) -> Report {
    let worker = shop.worker(locks).concurrency(2).run_until_idle();
    within(TIMEOUT, "the worker is idle", spawn(worker))
        .await
        .unwrap()
        .unwrap()
}

#[tokio::test]
async fn worker_runs_backlog_and_leaves_jobs_for_later() {
    each_backend(async |fixture: Fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        assert_eq!(drain(&shop, locks).await.done(), 0);
        let ship = |order, action| {
            locks
                .queue()
                .enqueue(functions::ship(&shop, order, "job".into(), action))
        };
        for number in 0..20 {
            ship(number % 3, Action::Sleep { ms: 5 }).await.unwrap();
        }
        let later = ship(0, Action::Succeed).delay(DAY).await.unwrap();
        shop.enqueue_free(4, "dead", fail()).await;
        let report = drain(&shop, locks).await;
        assert_eq!(
            (shop.finished().len(), report.done(), report.failures().len()),
            (20, 20, 1)
        );
        assert_eq!(counts(locks).await, [0, 0, 0, 1]);
        assert_eq!(get_job(locks, later).await.state(), JobState::Scheduled);
    })
    .await;
}

#[lock_runtime::distributed_lock(key = "order:<order>", on_conflict = "queue", retry_delay = "1h")]
async fn fail_for_an_hour(order: u64) -> Result<(), crate::support::ShopError> {
    Err(crate::support::ShopError::Refused("not yet".into()))
}

#[tokio::test]
async fn retry_that_is_not_due_stays_with_jobs_behind_it() {
    each_backend(async |fixture: Fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let failing = locks.queue().enqueue(fail_for_an_hour(1)).await.unwrap();
        shop.enqueue(1, "behind", Action::Succeed).await;
        assert_eq!(drain(&shop, locks).await.failures()[0].id(), failing);
        assert_eq!(drain(&shop, locks).await.failures(), []);
        assert_eq!(get_job(locks, failing).await.attempts_made(), 1);
        assert_eq!(counts(locks).await, [1, 1, 0, 0]);
    })
    .await;
}

#[tokio::test]
async fn worker_waits_for_lock_and_for_other_workers() {
    each_backend(async |fixture: Fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 1).await;
        shop.enqueue_free(2, "elsewhere", Action::Gate).await;
        let other = shop.work(fixture.another_manager());
        shop.until_running(1).await;
        let other = other.request_stop();
        let parked = shop.enqueue(1, "parked", Action::Succeed).await;
        let mut idle = Box::pin(drain(&shop, locks));
        poll_until(&mut idle, async {
            until_postponed(locks, parked).await;
            sleep(ms(300)).await;
            guard.release().await.unwrap();
            shop.until_started(2).await;
            sleep(ms(300)).await;
        })
        .await;
        shop.open_gate(1);
        assert_eq!(idle.await.done(), 1);
        assert_eq!(shop.finished(), ["parked", "elsewhere"]);
        other.await.unwrap().unwrap();
    })
    .await;
}

#[tokio::test]
async fn only_worker_that_can_run_job_waits_for_it() {
    each_backend(async |fixture: Fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        shop.enqueue_free(1, "first", Action::Succeed).await;
        shop.enqueue(1, "second", Action::Succeed).await;
        // The second worker finds the first job marked already.
        for _ in 0..2 {
            let old = old_worker(&shop, locks).run_until_idle();
            let report = within(TIMEOUT, "the old worker is idle", old).await.unwrap();
            let lacks_state = report.failures().iter().map(|failure| failure.error().contains("Shop"));
            assert_eq!(Vec::from_iter(lacks_state), [true; 2], "{report:?}");
        }
        until_unsupported(locks, 1).await;
        assert_eq!(drain(&shop, locks).await.failures(), []);
        assert_eq!(shop.finished(), ["first", "second"]);
    })
    .await;
}

#[lock_runtime::distributed_lock(key = "order:<order>", on_conflict = "queue", on_lost = "continue", ttl = "1s", manager = shop)]
async fn pack(#[state] shop: &Shop, order: u64) -> Result<(), crate::support::ShopError> {
    shop.perform(order, "pack", &Action::Gate).await.map(drop)
}

#[on_each_server]
#[tokio::test]
async fn worker_runs_all_jobs_of_dead_worker_side_by_side(backend: Backend) {
    const JOBS: usize = 4;
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let cut_off = LockManager::connect(proxy.url()).await.unwrap();
    let shop = Shop::new(&cut_off);
    for order in (0..).take(JOBS) {
        cut_off.queue().enqueue(pack(&shop, order)).await.unwrap();
    }
    let dead = WorkerTask::start(shop.worker(&cut_off).job_ttl(ms(3_000)));
    shop.until_running(JOBS).await;
    proxy.freeze();
    dead.abort().await;

    let locks = LockManager::connect(server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let mut idle = Box::pin(shop.worker(&locks).run_until_idle());
    let all_run = eventually("all jobs run", TIMEOUT, async || shop.running() == JOBS);
    poll_until(&mut idle, all_run).await;
    shop.open_gate(JOBS);
    assert_eq!(within(TIMEOUT, "the end", idle).await.unwrap().failures(), []);
    assert_eq!(shop.finished().len(), JOBS);
}

#[tokio::test]
async fn report_names_function_key_and_message_of_panic() {
    each_backend(async |fixture: Fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        shop.enqueue_free(7, "job", Action::Panic("wrong total".into())).await;
        let report = drain(&shop, locks).await;
        let failures = Vec::from_iter(report.failures().iter().map(ToString::to_string));
        assert_eq!(
            failures,
            ["jobs::functions::ship_one_attempt for `order:7`: wrong total"]
        );
        assert_eq!(report.done(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn report_lists_job_that_dies_because_no_worker_can_run_it() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let job_id = shop.enqueue_free(1, "job", Action::Succeed).await;
    for state in [JobState::Unsupported, JobState::Dead] {
        let report = old_worker(&shop, &locks).run_until_idle().await.unwrap();
        assert_eq!(
            (report.failures().len(), get_job(&locks, job_id).await.state()),
            (1, state)
        );
        sleep(DAY).await;
    }
}

#[tokio::test]
async fn retry_wakes_worker_for_job_whose_next_attempt_is_an_hour_away() {
    each_backend(async |fixture: Fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let failing = locks.queue().enqueue(fail_for_an_hour(1)).await.unwrap();
        let worker = shop.work(fixture.another_manager());
        for attempts in [1, 2] {
            let has_failed = async || get_job(locks, failing).await.attempts_made() == attempts;
            eventually("the attempt fails", BELOW_POLL_INTERVAL, has_failed).await;
            assert!(locks.queue().retry(failing).await.unwrap());
        }
        worker.stop().await;
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn waiting_worker_lists_jobs_only_after_a_change(backend: Backend) {
    let server = backend.start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    locks.queue().enqueue(fail_for_an_hour(1)).await.unwrap();
    assert_eq!(drain(&shop, &locks).await.failures().len(), 1);
    let elsewhere = shop.enqueue_free(2, "elsewhere", Action::Gate).await.to_string();
    let other = shop.work(&locks);
    shop.until_running(1).await;

    let proxy = Proxy::to(&*server);
    let watched = LockManager::connect(proxy.url()).await.unwrap();
    let mut idle = Box::pin(drain(&shop, &watched));
    // Only a list of jobs names their state, and a worker's metrics list no running ones.
    let lists = || proxy.requests_with("running\"") + proxy.requests_with("\nrunning\r");
    let looks = async |count| {
        let has_looked = async || proxy.requests_with(&elsewhere) >= count;
        eventually("the worker looks at the job", TIMEOUT, has_looked).await;
    };
    poll_until(&mut idle, looks(10)).await;
    assert_eq!(lists(), 1);
    shop.open_gate(1);
    assert_eq!(idle.await.done(), 0);
    other.stop().await;
}
