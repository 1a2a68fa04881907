//! A failing job is retried with increasing backoff, and becomes a dead letter after its last
//! attempt. Finding the lock held does not count as an attempt.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::jobs::{FailureReason, Job, JobId, JobOutcome, JobState, Outcome};
use lock_runtime::{LockError, LockGuard, LockManager, distributed_lock};
use lock_tests::{Fixture, Proxy, RedisServer, TIMEOUT, Topology, each_backend, eventually, within};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio::time::sleep;

use crate::functions::{
    fail_by_default, ship_from_stock, ship_one_early_attempt, ship_seven_attempts, ship_short_delay,
};
use crate::support::{
    Action, Shop, ShopError, WorkerTask, counts, enqueue_with, fail, get_job, hold, hold_key, ms, until_done,
};

const HOUR: Duration = Duration::from_secs(3600);

/// Polls a job until it is dead. Returns the virtual time of each attempt, and the dead letter.
async fn attempt_times(locks: &LockManager, job_id: JobId) -> (Vec<Duration>, Job) {
    let (started, mut moments) = (Instant::now(), Vec::new());
    loop {
        let job = get_job(locks, job_id).await;
        while moments.len() < usize::try_from(job.attempts_made()).unwrap() {
            moments.push(started.elapsed());
        }
        if job.cause().is_some() {
            return (moments, job);
        }
        assert!(started.elapsed() < 100 * HOUR, "no attempt after {moments:?}");
        tokio::time::sleep(ms(20)).await;
    }
}

/// Holds the lock of order 7 for longer than a test runs in virtual time.
async fn hold_for_days(locks: &LockManager) -> LockGuard {
    let lock = locks.lock("order:7").ttl(1000 * HOUR).never_renew();
    lock.acquire().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn job_blocked_for_one_hour_runs_after_release() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let guard = hold_for_days(&locks).await;
    let outcome = ship_seven_attempts(&shop, 7, "patient".into(), Action::Succeed)
        .await
        .unwrap();
    let (job_id, worker) = (outcome.id().unwrap(), shop.work(&locks));
    tokio::time::sleep(HOUR).await;
    let job = get_job(&locks, job_id).await;
    assert_eq!((job.cause(), job.attempts_made()), (None, 0));

    guard.release().await.unwrap();
    tokio::time::sleep(ms(100)).await;
    assert_eq!(shop.finished(), ["patient"]);
    worker.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failing_job_uses_all_attempts_with_growing_backoff() {
    for (action, cause) in [
        (fail(), FailureReason::Failed),
        (Action::Panic("no stock".into()), FailureReason::Panicked),
    ] {
        let locks = LockManager::in_memory();
        let shop = Shop::new(&locks);
        let guard = hold_for_days(&locks).await;
        let job_id = ship_seven_attempts(&shop, 7, "bad".into(), action).await.unwrap().id();
        guard.release().await.unwrap();
        let worker = shop.work(&locks);
        let (moments, job) = attempt_times(&locks, job_id.unwrap()).await;
        let pauses: Vec<Duration> = moments.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert!(pauses.iter().all(|pause| *pause >= ms(450)), "{pauses:?}");
        assert!(pauses[4] + pauses[5] > (pauses[0] + pauses[1]) * 2, "{pauses:?}");
        assert_eq!((job.attempts_made(), shop.runs("bad")), (7, 7));
        assert_eq!(job.cause(), Some(cause));
        assert!(job.last_error().unwrap().contains("no stock"), "{job:?}");
        worker.stop().await;
    }
}

#[tokio::test]
async fn failing_job_is_retried_before_later_jobs_of_its_key() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let recovers = ship_short_delay(&shop, 7, "recovers".into(), Action::Recover)
            .await
            .unwrap();
        let later = shop.enqueue(7, "later", Action::Succeed).await;
        let workers = [shop.work(locks), shop.work(fixture.another_manager())];
        guard.release().await.unwrap();
        until_done(locks, later).await;
        until_done(locks, recovers.id().unwrap()).await;
        assert_eq!(shop.started(), ["recovers", "recovers", "recovers", "later"]);
        join_all(workers.map(WorkerTask::stop)).await;
    })
    .await;
}

#[tokio::test]
async fn job_is_retried_after_conflict_on_nested_lock() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let stock = hold_key(fixture.another_manager(), "stock").await;
        let job_id = enqueue_with(fixture.another_manager(), "order:7", ship_from_stock(&shop, 7)).await;
        let worker = shop.work(locks);
        eventually("an attempt has failed", TIMEOUT, async || {
            let job = get_job(locks, job_id).await;
            job.last_error().is_some_and(|error| error.contains("stock"))
        })
        .await;
        stock.release().await.unwrap();
        until_done(locks, job_id).await;
        assert_eq!(shop.finished(), ["from stock"]);
        worker.stop().await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retry_backoff_is_capped() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let guard = hold_for_days(&locks).await;
    // With 20 attempts and a first delay of 1 s, an uncapped backoff would take about a week.
    fail_by_default(&shop, 7).await.unwrap();
    guard.release().await.unwrap();
    let worker = shop.work(&locks);
    let queue = locks.queue();
    let started = Instant::now();
    while counts(&locks).await != [0, 0, 0, 1] {
        assert!(started.elapsed() < 100 * HOUR);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(started.elapsed() < 24 * HOUR, "{:?}", started.elapsed());
    let job = queue.list(JobState::Dead, 0, 1).await.unwrap().remove(0);
    assert_eq!((job.cause(), job.attempts_made()), (Some(FailureReason::Failed), 20));
    worker.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retry_backoff_has_jitter() {
    let locks = LockManager::in_memory();
    let shop = Shop::new(&locks);
    let mut job_ids = Vec::new();
    for order in 0..8 {
        let guard = hold(&locks, order).await;
        let outcome = ship_seven_attempts(&shop, order, format!("job {order}"), fail()).await;
        job_ids.push(outcome.unwrap().id().unwrap());
        guard.release().await.unwrap();
    }
    let worker = shop.work(&locks);
    let mut ends = Vec::new();
    for job_id in job_ids {
        let job = attempt_times(&locks, job_id).await.1;
        ends.push(job.died_at().unwrap());
    }
    ends.sort();
    ends.dedup();
    assert!(ends.len() > 4, "the jobs have the same backoff: {ends:?}");
    worker.stop().await;
}

#[tokio::test]
async fn job_blocked_by_held_lock_uses_no_attempt() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let guard = hold(fixture.another_manager(), 7).await;
        let job_id = ship_one_early_attempt(&shop, 7).await.unwrap().id().unwrap();
        let worker = shop.work(locks);
        crate::support::until_postponed(locks, job_id).await;
        let job = get_job(locks, job_id).await;
        assert_eq!((job.attempts_made(), job.last_error()), (0, None));
        guard.release().await.unwrap();
        assert_eq!(locks.queue().wait(job_id).await.unwrap(), JobOutcome::Done);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn worker_disconnected_before_body_uses_no_attempt() {
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, ms(2)).await;
        let url = fixture.server().map(RedisServer::url);
        let url = url.unwrap_or_else(|| fixture.database().unwrap().url());
        let locks = &LockManager::builder().url(url).owner("near").connect().await.unwrap();
        let (shop, guard) = (Shop::new(locks), hold(locks, 7).await);
        let job_id = ship_one_early_attempt(&shop, 7).await.unwrap().id().unwrap();
        let cut_off = WorkerTask::start(shop.worker(fixture.manager()).job_ttl(ms(500)));
        crate::support::until_postponed(locks, job_id).await;
        fixture.proxies()[0].freeze();
        let worker = shop.work(locks);
        guard.release().await.unwrap();
        assert_eq!(locks.queue().wait(job_id).await.unwrap(), JobOutcome::Done);
        fixture.proxies()[0].thaw();
        worker.stop().await;
        cut_off.stop().await;
    }
}

/// `renew = "2s"` is invalid on a worker whose default ttl is one second.
#[distributed_lock(key = "order:<order>", on_conflict = "queue", attempts = 1, renew = "2s", manager = shop)]
async fn ship_slowly(#[state] shop: &Shop, order: u64) -> Result<Outcome<u64>, ShopError> {
    shop.perform(order, "slowly", &Action::Succeed).await.map(Outcome::Done)
}

#[tokio::test(start_paused = true)]
async fn job_with_invalid_option_becomes_dead_letter_after_one_hour() {
    let builder = || LockManager::builder().url("memory://invalid-option");
    let locks = &builder().connect().await.unwrap();
    let wrong = builder().default_ttl(ms(1_000)).connect().await.unwrap();
    let (shop, guard) = (Shop::new(locks), hold(locks, 7).await);
    let job_id = ship_slowly(&shop, 7).await.unwrap().id().unwrap();
    guard.release().await.unwrap();
    let traces = lock_tests::traces::Traces::of_process();
    let worker = shop.work(&wrong);
    for (minutes, cause) in [(59, None), (2, Some(FailureReason::Refused))] {
        tokio::time::sleep(HOUR / 60 * minutes).await;
        let job = get_job(locks, job_id).await;
        assert_eq!(job.cause(), cause);
        assert!(job.last_error().unwrap().contains("renew"), "{job:?}");
        let warnings = traces.events(|event| event.is_warning() && event.shown("job_id") == [job_id.to_string()]);
        assert!(warnings[0].fields.say("could not start") && warnings[0].fields.say("renew"));
    }
    worker.stop().await;
}

/// The job with `number` 0 signals the test to kill its worker. The other jobs succeed.
#[distributed_lock(key = "batch:<number>", ttl = "1s", on_conflict = "queue", retry_delay = "10ms", attempts = 2, manager = locks)]
async fn batch(
    #[state] locks: &LockManager,
    #[state] kill: &Arc<Notify>,
    number: u32,
) -> Result<Outcome<()>, LockError> {
    if number == 0 {
        sleep(ms(100)).await;
        kill.notify_one();
        std::future::pending::<()>().await;
    }
    sleep(ms(700)).await;
    let running = locks.queue().list(JobState::Running, 0, 10).await?;
    let own = running
        .iter()
        .filter(|job| job.key().as_str() == format!("batch:{number}"));
    assert_eq!(own.map(|job| job.attempts_made()).sum::<u32>(), 0);
    Ok(Outcome::Done(()))
}

async fn run_poison_batch(fixture: Fixture, port: u16) {
    let (locks, kill) = (fixture.manager(), Arc::new(Notify::new()));
    let mut job_ids = Vec::new();
    for number in 0..4 {
        job_ids.push(enqueue_with(locks, &format!("batch:{number}"), batch(locks, &kill, number)).await);
    }
    let workers = async {
        loop {
            let proxy = Proxy::to_port(port);
            let url = fixture
                .url()
                .replace(&format!(":{port}"), &format!(":{}", proxy.port()));
            let own = LockManager::connect(url).await.unwrap();
            let worker = WorkerTask::start(
                own.worker()
                    .job_ttl(ms(1_000))
                    .state(own.clone())
                    .state(Arc::clone(&kill)),
            );
            kill.notified().await;
            proxy.refuse(true);
            proxy.cut();
            worker.abort().await;
        }
    };
    let queue = locks.queue();
    let outcomes = join_all(job_ids.iter().map(async |job_id| queue.wait(*job_id).await.unwrap()));
    let outcomes = tokio::select! {
        outcomes = within(TIMEOUT * 2, "the jobs end", outcomes) => outcomes,
        () = workers => unreachable!(),
    };
    assert!(matches!(outcomes[0], JobOutcome::Dead { .. }), "{outcomes:?}");
    assert!(
        outcomes[1..].iter().all(|outcome| *outcome == JobOutcome::Done),
        "{outcomes:?}"
    );
}

#[tokio::test]
async fn only_job_that_crashes_its_worker_becomes_dead_letter() {
    let (redis, postgres) = (Fixture::redis().await, Fixture::postgres().await);
    let ports = (redis.server().unwrap().port(), postgres.database().unwrap().port());
    tokio::join!(run_poison_batch(redis, ports.0), run_poison_batch(postgres, ports.1));
}
