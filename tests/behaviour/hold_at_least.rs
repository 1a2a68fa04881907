//! `hold_at_least`: the lock stays held for the minimum time, however the body ended.

use std::time::Duration;

use lock_runtime::{LockManager, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, Gate, LONG, can_acquire, free_soon, held, ms, runtime, soon};
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually, spawn, until_renewed};
use tokio::time::Instant;

use crate::each_backend_or_store;
use crate::support::{BodyError, ENDS, End, end, run_to_end};

const LEAST: Duration = ms(1200);
/// Far below [`TTL`], so that a lock's remaining time shows whether it was reduced to this minimum.
const MINIMUM: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(600);

#[distributed_lock(key = "job:<ends>", ttl = "10s", hold_at_least = "1200ms", manager = locks)]
async fn job(locks: LockManager, gate: Gate, ends: End) -> Result<(), BodyError> {
    gate.pass().await;
    end(ends).await
}

/// Waits until the lock is free, and returns that moment.
async fn until_free(fixture: &Fixture, key: &str) -> Instant {
    let next = fixture.another_manager().lock(key).wait(TIMEOUT).acquire().await;
    let freed = Instant::now();
    next.expect("the lock is free in the end").release().await.unwrap();
    freed
}

#[tokio::test]
async fn lock_stays_held_for_minimum_however_body_ends() {
    each_backend(async |fixture| {
        let one = async |ends: End| {
            let (gate, before) = (Gate::default(), Instant::now());
            run_to_end(job(fixture.manager().clone(), gate.clone(), ends), &gate, ends).await;
            let kept = until_free(&fixture, &format!("job:{ends}"))
                .await
                .duration_since(before);
            assert!(kept >= LEAST, "{ends}: only for {kept:?}");
            assert!(kept < LEAST + BELOW_DEFAULT_WAIT, "{ends}: held for {kept:?}");
        };
        futures_util::future::join_all(ENDS.map(one)).await;
    })
    .await;
}

#[tokio::test]
async fn hold_at_least_blocks_every_manager_after_body_ends() {
    #[distributed_lock(key = "job", ttl = "30s", hold_at_least = "20s", manager = locks)]
    async fn short(locks: &LockManager) -> Result<(), BodyError> {
        Ok(())
    }
    each_backend(async |fixture| {
        short(fixture.manager()).await.unwrap();
        assert!(held(fixture.another_manager(), "job").await);
        assert!(!can_acquire(fixture.another_manager(), "job").await);
        assert!(!can_acquire(fixture.manager(), "job").await);
        fixture.another_manager().force_release("job").await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn hold_at_least_counts_from_acquire() {
    let fixture = Fixture::memory().await;
    let gate = Gate::default();
    let call = spawn(job(fixture.manager().clone(), gate.clone(), End::Returns));
    gate.entered().await;
    tokio::time::sleep(LEAST).await;
    gate.open();
    soon("the call returns", call).await.unwrap().unwrap();
    assert!(
        !held(fixture.another_manager(), "job:Returns").await,
        "the minimum has passed"
    );
}

#[tokio::test]
async fn force_release_ends_hold_at_least() {
    each_backend(async |fixture| {
        let lock = fixture.manager().lock("job").ttl(ms(30_000)).hold_at_least(ms(20_000));
        drop(lock.acquire().await.unwrap());
        assert!(held(fixture.another_manager(), "job").await);
        assert!(fixture.another_manager().force_release("job").await.unwrap());
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn hold_at_least_applies_after_max_hold() {
    #[distributed_lock(key = "job", ttl = "3s", max_hold = "3s", hold_at_least = "4500ms", manager = locks)]
    async fn endless(locks: &LockManager) -> Result<(), BodyError> {
        std::future::pending().await
    }
    let fixture = Fixture::memory().await;
    let before = Instant::now();
    let ended = soon("max_hold is over", endless(fixture.manager())).await;
    assert!(matches!(ended, Err(BodyError::Lock(error)) if error.is_lost()));
    let kept = until_free(&fixture, "job").await.duration_since(before);
    assert!(kept >= ms(4500), "only for {kept:?}");
}

/// Returns the remaining ttl of the lock, or zero if it is free.
async fn rest(manager: &LockManager, key: &str) -> Duration {
    let holder = manager.inspect(key).await.unwrap();
    holder.map_or(Duration::ZERO, |holder| holder.remaining())
}

/// Waits until the remaining ttl is at most [`MINIMUM`]. The lock must stay held meanwhile.
async fn until_ttl_is_minimum(manager: &LockManager, key: &str) {
    let what = format!("the ttl of {key} is reduced to hold_at_least");
    eventually(&what, BELOW_DEFAULT_WAIT, async || {
        let rest = rest(manager, key).await;
        assert!(!rest.is_zero(), "{key} was freed too early");
        rest <= MINIMUM
    })
    .await;
}

#[tokio::test]
async fn hold_at_least_applies_to_guard_dropped_on_plain_thread() {
    each_backend(async |fixture| {
        let request = fixture.manager().lock("job").ttl(TTL).hold_at_least(MINIMUM);
        let guard = request.acquire().await.unwrap();
        let dropped = std::thread::spawn(move || drop(guard)).join();
        assert!(dropped.is_ok(), "the drop panicked");
        until_ttl_is_minimum(fixture.another_manager(), "job").await;
    })
    .await;
}

#[test]
fn hold_at_least_applies_to_guard_that_outlives_runtime() {
    let locks = LockManager::in_memory();
    let request = locks.lock("job").ttl(TTL).hold_at_least(MINIMUM);
    let guard = runtime().block_on(request.acquire()).unwrap();
    drop(guard);
    runtime().block_on(until_ttl_is_minimum(&locks, "job"));
}

#[tokio::test]
async fn hold_at_least_applies_on_runtime_without_timers() {
    each_backend(async |fixture| {
        let request = fixture.manager().lock("job").ttl(TTL).hold_at_least(MINIMUM);
        let bare = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(request.run(async { 1 }))
        };
        let output = soon("the body ends", tokio::task::spawn_blocking(bare)).await;
        assert_eq!(output.expect("it panicked").unwrap(), 1);
        until_ttl_is_minimum(fixture.another_manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn renewal_racing_release_does_not_prolong_hold_at_least() {
    const ROUNDS: u64 = 60;
    const HOLDS: u32 = 50;
    let locks = LockManager::in_memory();
    for round in 0..ROUNDS {
        let name = |hold: u32| format!("job:{round}:{hold}");
        let mut guards = Vec::new();
        for hold in 0..HOLDS {
            let request = locks.lock(name(hold)).ttl(TTL).hold_at_least(MINIMUM);
            guards.push(request.renew_every(ms(1)).acquire().await.unwrap());
        }
        // All leases are renewed together every 2 ms. Each round releases them at a different point
        // of that cycle.
        let (until, begun) = (Duration::from_micros(2000 + round * 100 % 2000), Instant::now());
        while begun.elapsed() < until {
            tokio::task::yield_now().await;
        }
        for guard in guards {
            guard.release().await.unwrap();
        }
        for hold in 0..HOLDS {
            until_ttl_is_minimum(&locks, &name(hold)).await;
        }
    }
}

#[tokio::test]
async fn hold_at_least_applies_after_drop_release_and_run() {
    each_backend(async |fixture| {
        let request = |key| fixture.manager().lock(key).ttl(TTL).hold_at_least(MINIMUM);
        drop(request("drop").acquire().await.unwrap());
        request("release").acquire().await.unwrap().release().await.unwrap();
        assert_eq!(request("run").run(async { 5 }).await.unwrap(), 5);
        for key in ["drop", "release", "run"] {
            until_ttl_is_minimum(fixture.another_manager(), key).await;
            assert!(rest(fixture.another_manager(), key).await > MINIMUM / 2, "{key}");
        }
    })
    .await;
}

#[tokio::test]
async fn hold_at_least_may_exceed_ttl() {
    each_backend(async |fixture| {
        let request = fixture.manager().lock("job").ttl(TIMEOUT).hold_at_least(LONG);
        request.run(async {}).await.unwrap();
        assert!(rest(fixture.another_manager(), "job").await > LONG / 2);
    })
    .await;
}

/// A killed process sends no release, so only the expiry can keep its lock.
#[tokio::test]
async fn grant_and_renewals_set_expiry_to_rest_of_hold_at_least() {
    each_backend_or_store(async |fixture| {
        let request = fixture.manager().lock("job").ttl(TIMEOUT).hold_at_least(LONG);
        let guard = request.renew_every(ms(200)).acquire().await.unwrap();
        for _ in 0..2 {
            assert!(rest(fixture.another_manager(), "job").await > LONG / 2);
            assert!(guard.lease().remaining() <= TIMEOUT);
            until_renewed(guard.lease()).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn expiry_is_ttl_again_after_hold_at_least() {
    let fixture = Fixture::memory().await;
    let request = fixture.manager().lock("job").ttl(TIMEOUT).hold_at_least(LONG);
    let _guard = request.acquire().await.unwrap();
    tokio::time::sleep(LONG).await;
    assert!(rest(fixture.another_manager(), "job").await <= TIMEOUT);
}

#[tokio::test]
async fn permits_that_are_kept_limit_the_rate() {
    #[distributed_lock(key = "api", permits = 5, hold_at_least = time, manager = locks)]
    async fn call(locks: &LockManager, time: Duration) -> Result<(), lock_runtime::LockError> {
        Ok(())
    }

    each_backend(async |fixture| {
        for _ in 0..5 {
            call(fixture.manager(), LONG).await.unwrap();
        }
        for locks in [fixture.manager(), fixture.another_manager()] {
            assert_eq!(call(locks, LONG).await.unwrap_err().http_status(), 429);
        }
    })
    .await;
}
