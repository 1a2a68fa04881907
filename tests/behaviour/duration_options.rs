//! Durations that are evaluated at call time, including values that are out of range.

use std::time::{Duration, SystemTime};

use lock_runtime::jobs::{JobOutcome, Outcome};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{Count, runtime};
use lock_tests::eventually;
use tokio::time::{Instant, sleep};

const HOUR: Duration = Duration::from_secs(3600);
const SECOND: Duration = Duration::from_secs(1);

struct Settings {
    ttl: Duration,
    wait: Duration,
    renew: Duration,
    max_hold: Duration,
    hold_at_least: Duration,
}

const GOOD: Settings = Settings {
    ttl: HOUR,
    wait: HOUR,
    renew: SECOND,
    max_hold: HOUR,
    hold_at_least: SECOND,
};

struct Shop {
    locks: LockManager,
    ran: Count,
}

impl Shop {
    #[distributed_lock(
        key = "job", on_conflict = "retry", ttl = settings.ttl, wait = settings.wait, renew = settings.renew,
        max_hold = settings.max_hold, hold_at_least = settings.hold_at_least, manager = self.locks
    )]
    async fn ship(&self, settings: &Settings) -> Result<Duration, LockError> {
        self.ran.add();
        Ok(lock_runtime::current().unwrap().remaining())
    }
}

fn shop() -> Shop {
    Shop {
        locks: LockManager::in_memory(),
        ran: Count::default(),
    }
}

#[tokio::test(start_paused = true)]
async fn duration_expression_is_evaluated_for_each_call() {
    let shop = shop();
    for ttl in [HOUR, 2 * HOUR] {
        let settings = Settings {
            ttl,
            max_hold: ttl,
            ..GOOD
        };
        let remaining = shop.ship(&settings).await.unwrap();
        assert!(remaining <= ttl && remaining > ttl - HOUR / 2, "{remaining:?}");
    }
    let _guard = shop.locks.lock("job").acquire().await.unwrap();
    for wait in [2 * SECOND, 60 * SECOND] {
        let begun = Instant::now();
        let refused = shop.ship(&Settings { wait, ..GOOD }).await.unwrap_err();
        assert!(refused.is_conflict(), "{refused:?}");
        assert!(begun.elapsed() >= wait && begun.elapsed() < wait + SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn wait_forever_acquires_lock_after_long_wait() {
    #[distributed_lock(key = "job", on_conflict = "retry", wait = "forever", manager = locks)]
    async fn ship(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    let locks = LockManager::in_memory();
    let guard = locks.lock("job").acquire().await.unwrap();
    let release = async {
        sleep(120 * SECOND).await;
        guard.release().await.unwrap();
    };
    let (shipped, ()) = tokio::join!(ship(&locks), release);
    shipped.unwrap();
}

#[test]
fn wait_and_max_hold_accept_100_years() {
    #[distributed_lock(key = "job", on_conflict = "retry", wait = "100years", max_hold = "100years", manager = locks)]
    async fn ship(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    runtime().block_on(ship(&LockManager::in_memory())).unwrap();
}

#[distributed_lock(
    key = "stored", on_conflict = "queue", retry_delay = Duration::from_secs(hours * 3600), manager = locks
)]
async fn stored_for(#[state] locks: &LockManager, hours: u64) -> Result<Outcome<u64>, LockError> {
    // Fails, because the key is empty.
    locks.lock("").acquire().await.map(|_| Outcome::Done(hours))
}

#[tokio::test]
async fn delay_expression_schedules_retry_and_is_validated() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("stored").acquire().await.unwrap();
    let job_id = stored_for(&locks, 5).await.unwrap().id().unwrap();
    guard.release().await.unwrap();
    let job = async || locks.queue().get(job_id).await.unwrap().unwrap();
    let failure = eventually("the job fails", lock_tests::TIMEOUT, async || {
        job().await.last_error().is_some()
    });
    locks.worker().state(locks.clone()).run_until(failure).await.unwrap();
    let rests = job()
        .await
        .next_attempt_at()
        .unwrap()
        .duration_since(SystemTime::now())
        .unwrap();
    assert!(rests > 4 * HOUR && rests < 11 * HOUR, "{rests:?}");
    for hours in [0, u64::MAX / 3600] {
        let refused = stored_for(&locks, hours).await.unwrap_err();
        assert!(
            matches!(
                refused,
                LockError::InvalidOption {
                    option: "retry_delay",
                    ..
                }
            ),
            "{refused:?}"
        );
    }
}

/// A manager with a per-process ttl setting.
struct Replica {
    locks: LockManager,
    ttl: Duration,
}

#[distributed_lock(
    key = "set", on_conflict = "queue", retry_delay = "10ms", ttl = replica.ttl, manager = replica.locks
)]
async fn with_setting(#[state] replica: &Replica) -> Result<Outcome<()>, LockError> {
    Ok(Outcome::Done(()))
}

#[tokio::test]
async fn worker_with_invalid_ttl_does_not_consume_job_attempt() {
    let locks = LockManager::in_memory();
    let replica = |ttl| Replica {
        locks: locks.clone(),
        ttl,
    };
    let guard = locks.lock("set").acquire().await.unwrap();
    let job_id = with_setting(&replica(HOUR)).await.unwrap().id().unwrap();
    guard.release().await.unwrap();
    let queue = locks.queue();
    let was_tried = async || {
        queue
            .get(job_id)
            .await
            .unwrap()
            .is_some_and(|call| call.last_error().is_some())
    };
    let mistaken = locks.worker().state(replica(Duration::ZERO));
    let tried = eventually("it was tried", Duration::from_secs(30), was_tried);
    mistaken.run_until(tried).await.unwrap();
    assert_eq!(queue.get(job_id).await.unwrap().unwrap().attempts_made(), 0);
    let worker = locks.worker().state(replica(HOUR));
    let ended = async { assert_eq!(queue.wait(job_id).await.unwrap(), JobOutcome::Done) };
    worker.run_until(ended).await.unwrap();
}

#[tokio::test]
async fn out_of_range_duration_returns_invalid_option() {
    type Change = fn(&mut Settings);
    let cases: [(&str, Change); 7] = [
        ("ttl", |settings| settings.ttl = SECOND / 100),
        ("ttl", |settings| settings.ttl = Duration::MAX),
        ("wait", |settings| settings.wait = Duration::MAX),
        ("renew", |settings| settings.renew = HOUR),
        ("renew", |settings| settings.renew = Duration::ZERO),
        ("max_hold", |settings| settings.max_hold = SECOND),
        ("hold_at_least", |settings| settings.hold_at_least = Duration::MAX),
    ];
    let shop = shop();
    for (name, change) in cases {
        let mut settings = GOOD;
        change(&mut settings);
        let error = shop.ship(&settings).await.unwrap_err();
        let is_named = matches!(&error, LockError::InvalidOption { option, .. } if *option == name);
        assert!(is_named, "{name}: {error:?}");
        assert!(!error.is_conflict() && !error.is_unavailable() && !error.is_lost() && !error.is_reentered());
        assert_eq!(error.key().unwrap().as_str(), "job");
    }
    assert_eq!(shop.ran.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn max_hold_shortens_default_ttl() {
    let locks = LockManager::in_memory();
    for (max_hold, ttl) in [(10, 10), (60, 30)] {
        let guard = locks
            .lock("a")
            .max_hold(Duration::from_secs(max_hold))
            .acquire()
            .await
            .unwrap();
        assert_eq!(locks.inspect("a").await.unwrap().unwrap().remaining().as_secs(), ttl);
        assert_eq!(guard.lease().lost().await, lock_runtime::LostReason::MaxHold);
    }
}
