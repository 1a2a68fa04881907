//! On `memory://`, nothing works while it waits for paused time to pass.

use std::time::{Duration, SystemTime};

use futures_util::future::join;
use lock_runtime::jobs::{Enqueue, JobOutcome};
use lock_runtime::{LockError, LockManager};
use lock_tests::{poll_until, spawn};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::functions;
use crate::support::{Action, Shop, WorkerTask, counts, old_worker};

const HOUR: Duration = Duration::from_secs(3_600);
const MONTH: Duration = Duration::from_secs(30 * 86_400);

/// Asserts that `future` takes `time`, and that the runtime hardly wakes up meanwhile. Polling once
/// a minute would wake it 43,200 times in a month.
async fn assert_sleeps<F: Future>(time: Duration, future: F) -> F::Output {
    let wake_ups = || Handle::current().metrics().worker_park_count(0);
    let (before, began) = (wake_ups(), Instant::now());
    let output = future.await;
    assert!(began.elapsed().abs_diff(time) < HOUR / 60, "{:?}", began.elapsed());
    assert!(wake_ups() - before < 300, "{} wake-ups", wake_ups() - before);
    output
}

fn enqueue(locks: &LockManager, shop: &Shop, name: &str) -> Enqueue<'static> {
    locks
        .queue()
        .enqueue(functions::ship(shop, 1, name.into(), Action::Succeed))
}

#[tokio::test(start_paused = true)]
async fn worker_and_wait_sleep_until_job_is_due() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let _worker = shop.work(&locks);
    for _ in 0..2 {
        let job_id = enqueue(&locks, &shop, "reminder").delay(MONTH).await.unwrap();
        let outcome = assert_sleeps(MONTH, locks.queue().wait(job_id)).await;
        assert_eq!(outcome.unwrap(), JobOutcome::Done);
    }
    assert_sleeps(MONTH, sleep(MONTH)).await;
}

#[tokio::test(start_paused = true)]
async fn worker_sleeps_until_unsupported_job_dies() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let _worker = WorkerTask::start(old_worker(&shop, &locks));
    let job_id = enqueue(&locks, &shop, "unknown").await.unwrap();
    assert_sleeps(HOUR, locks.queue().wait(job_id)).await.unwrap();
    assert_eq!(counts(&locks).await, [0, 0, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn time_counts_from_system_time_of_caller() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let _worker = shop.work(&locks);
    sleep(MONTH).await;
    let time = SystemTime::now() + HOUR;
    enqueue(&locks, &shop, "first").at(time).await.unwrap();
    // Real time passes, but paused time does not.
    std::thread::sleep(Duration::from_millis(5));
    let last = enqueue(&locks, &shop, "second").at(time).await.unwrap();
    assert_sleeps(HOUR, locks.queue().wait(last)).await.unwrap();
    assert_eq!(shop.finished(), ["first", "second"]);
}

#[tokio::test(start_paused = true)]
async fn waiters_sleep_until_release_or_expiry() {
    let locks = LockManager::in_memory();
    for is_released in [true, false] {
        let ttl = if is_released { MONTH * 2 } else { MONTH };
        let holder = locks.lock("job").ttl(ttl).never_renew().acquire().await.unwrap();
        let requests = [
            locks.lock("job").wait_forever(),
            locks.lock("job").wait(MONTH * 2),
            locks.lock("job").shared().wait_forever(),
            locks.lock_all(["job", "other"]).wait_forever(),
        ];
        let waiters = futures_util::future::try_join_all(requests.map(|request| request.run(async {})));
        let holder = async {
            sleep(MONTH).await;
            (!is_released).then_some(holder)
        };
        assert_sleeps(MONTH, join(waiters, holder)).await.0.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn schedule_sleeps_until_next_tick() {
    let locks = LockManager::in_memory();
    let (ran, mut runs) = tokio::sync::mpsc::unbounded_channel();
    let schedule = spawn(locks.schedule("report").every(MONTH, move |_| {
        ran.send(()).unwrap();
        async { Ok::<_, LockError>(()) }
    }));
    poll_until(schedule, async {
        // The first run is for the tick before the start, and the second comes within a period.
        runs.recv().await;
        runs.recv().await;
        assert_sleeps(MONTH, runs.recv()).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn job_is_due_after_exactly_its_time() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    enqueue(&locks, &shop, "delay").delay(HOUR).await.unwrap();
    sleep(HOUR).await;
    assert_eq!(shop.worker(&locks).run_until_idle().await.unwrap().failures(), []);
    assert_eq!(shop.finished(), ["delay"]);
    enqueue(&locks, &shop, "at").at(SystemTime::now() + HOUR).await.unwrap();
    sleep(HOUR).await;
    enqueue(&locks, &shop, "now").at(SystemTime::now()).await.unwrap();
    assert_eq!(shop.worker(&locks).run_until_idle().await.unwrap().failures(), []);
    assert_eq!(shop.finished(), ["delay", "at", "now"]);
}

#[tokio::test(start_paused = true)]
async fn wait_ends_with_its_manager() {
    let locks = LockManager::in_memory();
    let job_id = enqueue(&locks, &Shop::new(&locks), "never").await.unwrap();
    let (outcome, ()) = join(locks.queue().wait(job_id), async {
        sleep(HOUR).await;
        locks.shutdown(Duration::ZERO).await;
    })
    .await;
    assert!(matches!(outcome, Err(LockError::ShutDown { .. })), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn writer_wakes_when_last_reader_expires() {
    let [readers, writers] = [(); 2].map(|()| LockManager::connect_lazy("memory://last-reader").unwrap());
    let read = |ttl| readers.lock("job").shared().ttl(ttl).never_renew().acquire();
    let (released, _expires) = (read(MONTH).await.unwrap(), read(HOUR * 2).await.unwrap());
    let release = async {
        sleep(HOUR).await;
        drop(released);
    };
    let write = writers.lock("job").wait_forever().acquire();
    drop(assert_sleeps(HOUR * 2, join(write, release)).await.0.unwrap());
}

#[tokio::test(start_paused = true)]
async fn waiter_passes_unpolled_one_when_its_position_expires() {
    let [one, other] = [(); 2].map(|()| LockManager::connect_lazy("memory://unpolled").unwrap());
    let permit = |locks: &LockManager| locks.lock("job").permits(2).ttl(MONTH).wait_forever().acquire();
    let (released, _kept) = (permit(&one).await.unwrap(), permit(&one).await.unwrap());
    let mut unpolled = Box::pin(permit(&one));
    poll_until(&mut unpolled, sleep(HOUR)).await;
    let release = async {
        sleep(HOUR).await;
        drop(released);
    };
    drop(assert_sleeps(HOUR, join(permit(&other), release)).await.0.unwrap());
}

#[tokio::test(start_paused = true)]
async fn real_time_between_two_jobs_delays_neither() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    for name in ["first", "second"] {
        enqueue(&locks, &shop, name).at(SystemTime::now() + HOUR).await.unwrap();
        std::thread::sleep(Duration::from_millis(30));
    }
    sleep(HOUR).await;
    assert_eq!(shop.worker(&locks).run_until_idle().await.unwrap().failures(), []);
    assert_eq!(shop.finished(), ["first", "second"]);
}
