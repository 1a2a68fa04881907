//! The metrics, as both Prometheus exporters show them. Each test uses its own lock names.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails, and says why")]

use std::sync::LazyLock;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::sqlite_store::SqliteStore;
use lock_tests::{RedisServer, Server, TIMEOUT, eventually, spawn, within};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

const TTL: Duration = Duration::from_secs(30);

static RECORDER_0_24: LazyLock<metrics_exporter_prometheus_0_18::PrometheusHandle> = LazyLock::new(|| {
    let builder = metrics_exporter_prometheus_0_18::PrometheusBuilder::new().with_recommended_naming(true);
    builder.install_recorder().unwrap()
});

static RECORDER: LazyLock<PrometheusHandle> = LazyLock::new(|| {
    LazyLock::force(&RECORDER_0_24);
    let builder = PrometheusBuilder::new().with_recommended_naming(true);
    builder.install_recorder().unwrap()
});

/// A manager whose metrics are recorded.
fn locks() -> LockManager {
    LazyLock::force(&RECORDER);
    LockManager::in_memory()
}

/// Returns the value of a metric, or 0. `labels` is in Prometheus syntax, as in `lock="a",outcome="lost"`.
fn value(name: &str, labels: &str) -> f64 {
    value_in(&RECORDER.render(), name, labels)
}

fn value_in(scrape: &str, name: &str, labels: &str) -> f64 {
    let series = format!("distributed_lock_{name}{{{labels}}} ");
    let value = scrape.lines().find_map(|line| line.strip_prefix(&series));
    value.map_or(0.0, |value| value.parse().unwrap())
}

async fn until(name: &str, labels: &str, expected: f64) {
    eventually(&format!("{name}{{{labels}}} is {expected}"), TIMEOUT, async || {
        let scrapes = [RECORDER.render(), RECORDER_0_24.render()];
        scrapes
            .iter()
            .all(|scrape| (value_in(scrape, name, labels) - expected).abs() < f64::EPSILON)
    })
    .await;
}

/// Waits until `count` acquires of this lock have had this outcome.
async fn until_acquired(lock: &str, outcome: &str, count: f64) {
    let labels = format!("lock=\"{lock}\",outcome=\"{outcome}\"");
    until("acquire_duration_seconds_count", &labels, count).await;
}

async fn until_held(lock: &str, outcome: &str, count: f64) {
    let labels = format!("lock=\"{lock}\",outcome=\"{outcome}\"");
    until("hold_duration_seconds_count", &labels, count).await;
}

#[tokio::test]
async fn acquire_outcomes_are_labelled_with_key_template() {
    #[distributed_lock(key = "fail:<id>", manager = locks)]
    async fn fails(locks: &LockManager, id: u32) -> Result<(), LockError> {
        Ok(())
    }
    #[distributed_lock(key = "fail:<id>", on_conflict = "skip", manager = locks)]
    async fn skips(locks: &LockManager, id: u32) -> Result<(), LockError> {
        Ok(())
    }
    #[distributed_lock(key = id, manager = locks)]
    async fn by_expression(locks: &LockManager, id: &str) -> Result<(), LockError> {
        Ok(())
    }
    let locks = locks();
    for id in 0..100 {
        fails(&locks, id).await.unwrap();
    }
    until_acquired("fail:<id>", "acquired", 100.0).await;
    let guard = locks.lock("fail:1").name("guard").acquire().await.unwrap();
    fails(&locks, 1).await.unwrap_err();
    until_acquired("fail:<id>", "conflict", 1.0).await;
    skips(&locks, 1).await.unwrap();
    until_acquired("fail:<id>", "skipped", 1.0).await;
    by_expression(&locks, "x").await.unwrap();
    until_acquired("exported_metrics::by_expression", "acquired", 1.0).await;
    drop(guard);
    locks.shutdown(Duration::ZERO).await;
    fails(&locks, 1).await.unwrap_err();
    until_acquired("fail:<id>", "unavailable", 1.0).await;
    assert!(!RECORDER.render().contains("fail:1"), "a key is a label");
}

#[tokio::test]
async fn cached_results_count_as_outcome_cached() {
    #[distributed_lock(key = "nightly:<date>", once = "1 day", manager = locks)]
    async fn nightly(locks: &LockManager, date: u32) -> Result<u32, LockError> {
        Ok(date)
    }
    let locks = locks();
    for date in [1, 1, 1, 2] {
        assert_eq!(nightly(&locks, date).await.unwrap(), date);
    }
    until_acquired("nightly:<date>", "acquired", 2.0).await;
    until_acquired("nightly:<date>", "cached", 2.0).await;
}

#[tokio::test]
async fn pending_gauge_counts_waiting_calls() {
    let locks = locks();
    let guard = locks.lock("a").name("holder").acquire().await.unwrap();
    let wait = || spawn(locks.lock("a").name("waits").wait(TTL).acquire());
    let (one, two) = (wait(), wait());
    until("acquire_pending", "lock=\"waits\"", 2.0).await;
    one.abort();
    until("acquire_pending", "lock=\"waits\"", 1.0).await;
    until_acquired("waits", "cancelled", 1.0).await;
    drop(guard);
    drop(within(TIMEOUT, "the lock", two).await.unwrap().unwrap());
    until("acquire_pending", "lock=\"waits\"", 0.0).await;
    until_acquired("waits", "acquired", 1.0).await;
}

#[tokio::test]
async fn calls_on_custom_store_are_counted() {
    LazyLock::force(&RECORDER);
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteStore::open(folder.path().join("locks.db")).unwrap();
    let locks = LockManager::builder().store(store).connect().await.unwrap();
    let request = || locks.lock("a").name("in a store");
    let guard = request().wait(TTL).acquire().await.unwrap();
    assert!(request().try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
    until_acquired("in a store", "acquired", 1.0).await;
    until_acquired("in a store", "conflict", 1.0).await;
    until_held("in a store", "completed", 1.0).await;
}

#[tokio::test]
async fn hold_outcomes_are_counted() {
    let locks = locks();
    let run = |name| locks.lock(name).name(name).ttl(TTL);
    run("returns").run(async {}).await.unwrap();
    until_held("returns", "completed", 1.0).await;
    drop(run("guard").acquire().await.unwrap());
    until_held("guard", "completed", 1.0).await;

    for (name, panics) in [("is cancelled", false), ("panics", true)] {
        let held = spawn(run(name).run(async move {
            assert!(!panics, "as the test wants it");
            std::future::pending::<()>().await;
        }));
        if !panics {
            until("hold_active", &format!("lock=\"{name}\""), 1.0).await;
            held.abort();
        }
        held.await.unwrap_err();
        until_held(name, if panics { "panicked" } else { "cancelled" }, 1.0).await;
        until("hold_active", &format!("lock=\"{name}\""), 0.0).await;
    }

    let lost = run("is lost").ttl(Duration::from_millis(100)).never_renew();
    lost.run(std::future::pending::<()>()).await.unwrap_err();
    let labels = r#"lock="is lost",outcome="lost",error_type="expired""#;
    until("hold_duration_seconds_count", labels, 1.0).await;
}

#[tokio::test]
async fn renewal_margin_is_remaining_lease_time() {
    let locks = locks();
    let ttl = Duration::from_secs(9);
    let renewed = locks
        .lock("a")
        .name("renewed")
        .ttl(ttl)
        .renew_every(Duration::from_millis(50));
    let _guard = renewed.acquire().await.unwrap();
    let labels = "lock=\"renewed\"";
    eventually("three renewals", TIMEOUT, async || {
        value("renewal_margin_seconds_count", labels) >= 3.0
    })
    .await;
    let mean = value("renewal_margin_seconds_sum", labels) / value("renewal_margin_seconds_count", labels);
    assert!(mean > 1.0 && mean < ttl.as_secs_f64(), "{mean}");
}

#[tokio::test]
async fn worker_reports_job_counts_by_state() {
    #[distributed_lock(key = "stored:<id>", on_conflict = "queue")]
    async fn stored(id: u32) -> Result<(), LockError> {
        Ok(())
    }
    LazyLock::force(&RECORDER);
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    locks.install().unwrap();
    let guard = locks.lock("stored:1").acquire().await.unwrap();
    stored(1).await.unwrap();
    until_acquired("stored:<id>", "queued", 1.0).await;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let worker = spawn(locks.worker().run_until(stopped));
    until("queue_jobs", "state=\"due\"", 1.0).await;
    drop(guard);
    until("queue_jobs", "state=\"due\"", 0.0).await;
    assert!(
        RECORDER
            .render()
            .contains("distributed_lock_queue_oldest_due_age_seconds")
    );
    drop(stop);
    within(TIMEOUT, "the worker's end", worker).await.unwrap().unwrap();
    assert!(value("queue_jobs", "state=\"dead\"").is_nan(), "nobody counts any more");

    // This is part of the same test, because all workers of a process share the gauges.
    locks.queue().enqueue(stored(2)).await.unwrap();
    server.set_clock_back(Duration::from_secs(3_600));
    spawn(locks.worker().run());
    eventually("the job that a wrong clock holds up shows", TIMEOUT, async || {
        let scrape = RECORDER.render();
        let series = "distributed_lock_queue_oldest_due_age_seconds ";
        let age = scrape.lines().find_map(|line| line.strip_prefix(series));
        age.is_some_and(|age| age.parse::<f64>().unwrap() > 3_000.0)
    })
    .await;
}

#[tokio::test]
async fn schedule_that_a_wrong_clock_has_paused_is_overdue() {
    const DAY: Duration = Duration::from_secs(86_400);
    LazyLock::force(&RECORDER);
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url()).await.unwrap();
    let start = || {
        spawn(
            locks
                .schedule("a")
                .name("paused")
                .every(DAY, async |_| Ok::<_, String>(())),
        )
    };
    let first = start();
    eventually("a success", TIMEOUT, async || server.has_succeeded("lock:a")).await;
    first.abort();
    assert!(first.await.is_err());
    server.set_clock_back(DAY * 7);
    start();
    until("schedule_overdue", r#"lock="paused""#, 1.0).await;
}

#[tokio::test]
async fn schedule_is_overdue_until_its_tick_succeeds_or_it_ends() {
    const DECADES: Duration = Duration::from_secs(1_000_000_000);
    let (locks, is_mended) = (locks(), std::sync::Arc::new(tokio::sync::Notify::new()));
    let failing = locks.schedule("a").name("reports").attempts_per_tick(1);
    let failing = spawn(failing.every(DECADES, async |_| Err("no space left")));
    let mended = std::sync::Arc::clone(&is_mended);
    spawn(locks.schedule("b").name("reports").every(DECADES, move |_| {
        let mended = std::sync::Arc::clone(&mended);
        async move {
            mended.notified().await;
            Ok::<_, String>(())
        }
    }));
    until("schedule_overdue", r#"lock="reports""#, 2.0).await;
    is_mended.notify_one();
    until("schedule_overdue", r#"lock="reports""#, 1.0).await;
    failing.abort();
    until("schedule_overdue", r#"lock="reports""#, 0.0).await;
}

#[tokio::test]
async fn standby_that_has_never_led_reports_zero_held_locks() {
    let locks = locks();
    let _holder = locks.lock("election").name("other").acquire().await.unwrap();
    let _standby = locks.election("election").name("never-led").campaign().unwrap();
    assert!(
        RECORDER
            .render()
            .contains("distributed_lock_hold_active{lock=\"never-led\"} 0\n")
    );
}

#[tokio::test]
async fn run_without_lock_counts_as_outcome_unlocked() {
    #[distributed_lock(key = "optional", on_unavailable = "run", manager = locks)]
    async fn optional(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    LazyLock::force(&RECORDER);
    let mut server = RedisServer::start();
    let builder = LockManager::builder().url(server.url());
    let locks = builder.outage_timeout(Duration::ZERO).connect().await.unwrap();
    server.kill();
    for _ in 0..2 {
        optional(&locks).await.unwrap();
    }
    until_acquired("optional", "unlocked", 2.0).await;
    until_acquired("optional", "unavailable", 0.0).await;
}

#[tokio::test(start_paused = true)]
async fn end_of_wait_counts_as_what_the_call_then_does() {
    #[distributed_lock(key = "late:runs", on_conflict = "retry", on_timeout = "run", manager = locks)]
    #[distributed_lock(key = "late:skips", on_conflict = "retry", on_timeout = "skip", manager = locks)]
    async fn late(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let locks = locks();
    let _upper = locks.lock("late:runs").acquire().await.unwrap();
    late(&locks).await.unwrap();
    until_acquired("late:runs", "unlocked", 1.0).await;
    until_acquired("late:runs", "conflict", 0.0).await;

    // A call whose body does not start is not counted as unlocked.
    let _lower = locks.lock("late:skips").acquire().await.unwrap();
    late(&locks).await.unwrap();
    until_acquired("late:skips", "skipped", 1.0).await;
    until_acquired("late:runs", "conflict", 1.0).await;
    until_acquired("late:runs", "unlocked", 1.0).await;
}
