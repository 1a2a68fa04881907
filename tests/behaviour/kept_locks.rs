//! A body that its caller drops halfway keeps its exclusive lock for a moment, because a write of it
//! may still be on its way.

use std::future::pending;
use std::time::Duration;

use lock_runtime::{LockError, LockManager, LockRequest, distributed_lock};
use lock_tests::common::{Gate, LONG, can_acquire, held, ms, soon};
use lock_tests::{Fixture, TIMEOUT, poll_until};
use tokio::time::{Instant, sleep, timeout};

use crate::each_backend_or_store;

/// Drops the call when its body has run for `time`. Returns a moment just before that.
async fn drop_after(request: LockRequest, time: Duration) -> Instant {
    let gate = Gate::default();
    let mut call = Box::pin(request.run(gate.pass()));
    poll_until(call.as_mut(), async {
        gate.entered().await;
        sleep(time).await;
    })
    .await;
    Instant::now()
}

/// Returns how long after `dropped` another manager gets the lock.
async fn kept_since(fixture: &Fixture, dropped: Instant) -> Duration {
    let next = fixture.another_manager().lock("job").wait(TIMEOUT);
    next.run(async { dropped.elapsed() }).await.unwrap()
}

#[tokio::test]
async fn lock_outlives_dropped_body_on_every_backend() {
    each_backend_or_store(async |fixture| {
        for (ran_for, least) in [(0, 100), (400, 400)] {
            let request = fixture.manager().lock("job").ttl(LONG).wait(TIMEOUT);
            let dropped = drop_after(request, ms(ran_for)).await;
            let kept = kept_since(&fixture, dropped).await;
            // A server rounds to milliseconds.
            assert!(kept >= ms(least - 2), "only for {kept:?}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lock_is_kept_as_long_again_as_body_has_run() {
    let fixture = Fixture::memory().await;
    let job = || fixture.manager().lock("job");
    let cases = [
        (job(), 10, 100),
        (job(), 700, 700),
        (job(), 60_000, 2_000),
        (job().ttl(ms(500)), 900, 500),
        (job().hold_at_least(ms(50)), 10, 100),
        (job().hold_at_least(ms(5_000)), 1_000, 4_000),
        (job().shared(), 700, 0),
        (job().permits(2), 700, 0),
    ];
    for (request, ran_for, expected) in cases {
        let dropped = drop_after(request, ms(ran_for)).await;
        let kept = kept_since(&fixture, dropped).await;
        assert!(kept.abs_diff(ms(expected)) <= ms(2), "{kept:?} after {ran_for} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn guard_and_leadership_free_their_locks_at_once() {
    let fixture = Fixture::memory().await;
    let locks = fixture.manager();
    drop(locks.lock("job").acquire().await.unwrap());
    assert!(!held(locks, "job").await);
    let leadership = locks.election("job").campaign().unwrap();
    assert!(leadership.changed().await);
    sleep(ms(500)).await;
    leadership.resign().await;
    assert!(!held(locks, "job").await);
}

#[distributed_lock(key = "job", on_conflict = "skip", manager = locks)]
async fn skipping(locks: &LockManager) -> Result<Option<()>, LockError> {
    Ok(Some(()))
}

#[tokio::test]
async fn next_call_of_same_manager_waits_whatever_its_policy() {
    each_backend_or_store(async |fixture| {
        let locks = fixture.manager();
        let job = || locks.lock("job").ttl(LONG);
        let repeats: [&dyn Fn() -> LockRequest; 4] = [
            &|| job().wait(ms(0)),
            &|| job().wait(ms(50)),
            &|| job().wait(TIMEOUT),
            &|| locks.lock_all(["job", "other"]).wait(ms(0)),
        ];
        for repeat in repeats {
            let dropped = drop_after(job(), ms(300)).await;
            match repeat().run(async { dropped.elapsed() }).await {
                Err(LockError::Unsupported { .. }) => {}
                waited => assert!(waited.unwrap() >= ms(298)),
            }
        }
        drop_after(job(), ms(300)).await;
        assert_eq!(skipping(locks).await.unwrap(), Some(()));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn short_wait_of_several_repeats_begins_when_kept_lock_ends() {
    let locks = LockManager::in_memory();
    drop_after(locks.lock("job"), ms(300)).await;
    let repeat = |_| locks.lock("job").wait(ms(50)).run(sleep(ms(10)));
    futures_util::future::try_join_all((0..3).map(repeat)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn next_call_does_not_wait_for_hold_at_least() {
    let fixture = Fixture::memory().await;
    let dropped = drop_after(fixture.manager().lock("job").hold_at_least(LONG), ms(300)).await;
    assert!(!can_acquire(fixture.manager(), "job").await);
    assert_eq!(dropped.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn lock_is_not_handed_off_after_dropped_body() {
    let fixture = Fixture::memory().await;
    let holder = fixture.another_manager().lock("job").acquire().await.unwrap();
    let job = || fixture.manager().lock("job").wait(LONG);
    let (dropped, began, ()) = tokio::join!(
        biased;
        drop_after(job(), ms(10)),
        job().run(async { Instant::now() }),
        async { sleep(ms(10)).await; drop(holder) },
    );
    assert!(began.unwrap() >= dropped + ms(100));
}

#[tokio::test(start_paused = true)]
async fn every_lock_of_stack_is_kept() {
    #[distributed_lock(key = "upper", manager = locks)]
    #[distributed_lock(key = "lower", manager = locks)]
    async fn both(locks: &LockManager) -> Result<(), LockError> {
        pending().await
    }
    let fixture = Fixture::memory().await;
    let locks = fixture.manager();
    assert!(timeout(ms(10), both(locks)).await.is_err());
    assert!(held(locks, "upper").await && held(locks, "lower").await);
}

#[tokio::test(start_paused = true)]
async fn dropped_reentrant_body_keeps_lock_after_its_owner_returns() {
    let fixture = Fixture::memory().await;
    let job = || fixture.manager().lock("job");
    let dropped = job().run(drop_after(job().reentrant(), ms(300))).await.unwrap();
    let kept = kept_since(&fixture, dropped).await;
    assert!(kept.abs_diff(ms(300)) <= ms(2), "{kept:?}");
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_kept_lock() {
    let fixture = Fixture::memory().await;
    let dropped = drop_after(fixture.manager().lock("job"), ms(2_000)).await;
    fixture.manager().shutdown(LONG).await;
    assert!(dropped.elapsed() < ms(100));
    assert!(kept_since(&fixture, dropped).await >= ms(2_000));
}

#[tokio::test]
async fn server_ends_kept_lock_without_its_manager() {
    each_backend_or_store(async |fixture| {
        let dropped = drop_after(fixture.manager().lock("job").ttl(LONG), ms(300)).await;
        fixture.manager().shutdown(LONG).await;
        assert!(soon("the lock is free", kept_since(&fixture, dropped)).await >= ms(298));
    })
    .await;
}

#[distributed_lock(key = "job", on_conflict = "retry", wait = "300ms", on_timeout = "skip", manager = locks)]
async fn repeat(locks: &LockManager) -> Result<Option<()>, LockError> {
    Ok(Some(()))
}

/// The wait of the repeats ends while the lock is kept.
async fn hang_up_after_repeats(locks: &LockManager, count: usize) {
    let gate = Gate::default();
    let mut first = Box::pin(locks.lock("job").run(gate.pass()));
    poll_until(first.as_mut(), async {
        gate.entered().await;
        sleep(ms(1_500)).await;
    })
    .await;
    let mut repeats = Box::pin(futures_util::future::try_join_all((0..count).map(|_| repeat(locks))));
    assert!(futures_util::poll!(repeats.as_mut()).is_pending());
    drop(first);
    assert_eq!(repeats.await.unwrap(), vec![Some(()); count]);
}

#[tokio::test]
async fn call_that_arrived_before_the_drop_waits_too() {
    each_backend_or_store(async |fixture| hang_up_after_repeats(fixture.manager(), 1).await).await;
}

#[tokio::test(start_paused = true)]
async fn whole_queue_that_arrived_before_the_drop_waits_too() {
    hang_up_after_repeats(&LockManager::in_memory(), 3).await;
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_each_body_that_is_dropped_ahead_of_it_but_not_for_ever() {
    for (dropped, is_served) in [(3, true), (50, false)] {
        let locks = LockManager::in_memory();
        let hang_up = |_| drop_after(locks.lock("job").wait(LONG), Duration::ZERO);
        let ahead = futures_util::future::join_all((0..dropped).map(hang_up));
        let began = Instant::now();
        let last = async { (repeat(&locks).await, began.elapsed()) };
        let (_, (outcome, took)) = tokio::join!(biased; ahead, last);
        match outcome {
            Ok(ran) => assert!(is_served && ran.is_some(), "{dropped}: {ran:?}"),
            Err(error) => assert!(!is_served && error.is_unavailable(), "{dropped}: {error}"),
        }
        assert!(took < ms(5_300), "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn call_does_not_wait_for_lock_that_another_holder_has_by_now() {
    let fixture = Fixture::memory().await;
    drop_after(fixture.manager().lock("job"), ms(2_000)).await;
    let other = fixture.another_manager();
    other.force_release("job").await.unwrap();
    let _guard = other.lock("job").acquire().await.unwrap();
    let began = Instant::now();
    assert!(!can_acquire(fixture.manager(), "job").await);
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[test]
fn next_test_gets_lock_of_paused_test_that_has_ended_in_a_body() {
    let runtime = |is_paused| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().start_paused(is_paused).build().unwrap()
    };
    for (ran_for, is_next_paused) in [(ms(300), true), (LONG, true), (ms(300), false), (LONG, false)] {
        let locks = LockManager::in_memory();
        runtime(true).block_on(async {
            tokio::spawn(locks.lock("job").run(pending::<()>()));
            sleep(ran_for).await;
        });
        assert!(runtime(is_next_paused).block_on(can_acquire(&locks, "job")));
    }
}

#[tokio::test(start_paused = true)]
async fn next_call_waits_for_lock_that_is_kept_beside_a_result() {
    let locks = LockManager::in_memory();
    let body = async {
        drop_after(locks.lock("job").reentrant(), ms(300)).await;
        Ok::<(), ()>(())
    };
    let request = locks.lock("job").fingerprint(());
    request.run_once(LONG, body).await.unwrap().unwrap();
    assert!(held(&locks, "job").await);
    assert_eq!(skipping(&locks).await.unwrap(), Some(()));
}
