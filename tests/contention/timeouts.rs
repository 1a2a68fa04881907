//! Waiters that time out or are cancelled: they end on time, with a conflict, and leave nothing
//! behind.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_runtime::{LockError, LockRequest};
use lock_tests::{Fixture, SOON, Stopwatch, TIMEOUT, each_backend, eventually, spawn, within};

use crate::support::{
    LONG, assert_all_acquire, each_hand_off_setting, hold, manager, ms, request, soon, start_waiter, until_cleaned_up,
    until_processes_wait,
};

/// How late after its deadline a waiter may report the conflict.
const SECOND: Duration = Duration::from_secs(1);

/// Waits for a lock that stays held, and asserts that the conflict comes on time.
async fn assert_times_out(request: LockRequest, wait: Duration) {
    let begun = Instant::now();
    let error = within(wait + SECOND, "the conflict", request.wait(wait).acquire())
        .await
        .unwrap_err();
    let took = begun.elapsed();
    assert!(error.is_conflict(), "{error:?}");
    assert!(took >= wait, "the call timed out after {took:?} instead of {wait:?}");
}

#[tokio::test]
async fn each_waiter_times_out_at_its_own_deadline() {
    each_hand_off_setting(async |fixture, locks| {
        let _guard = hold(fixture.another_manager()).await;
        let calls = (0..30).map(|number| {
            let wait = ms([1500, 100, 700, 300, 0, 1000][number % 6]);
            assert_times_out(request(&locks), wait)
        });
        join_all(calls).await;
    })
    .await;
}

#[tokio::test]
async fn thousand_waiters_time_out_punctually_and_leave_no_keys() {
    each_backend(async |fixture: Fixture| {
        let locks = manager(&fixture, true).await;
        let guard = hold(fixture.another_manager()).await;
        let wait = Duration::from_secs(2);
        let is_punctual_conflict = async |_| {
            let (begun, stopwatch) = (Instant::now(), Stopwatch::start());
            let error = request(&locks).wait(wait).acquire().await.unwrap_err();
            assert!(begun.elapsed() >= wait, "too early: {error:?}");
            error.is_conflict() && stopwatch.elapsed() <= wait + SECOND
        };
        // Some waiter always has a request in flight at its deadline. A busy server can answer it
        // late, so the round is repeated.
        eventually("all waiters report a conflict on time", TIMEOUT, async || {
            let round = join_all((0..1000).map(&is_punctual_conflict));
            !within(TIMEOUT, "a round", round).await.contains(&false)
        })
        .await;
        // The process leaves the server's wait queue in the background. Until then, a release would
        // grant it the lock.
        until_processes_wait(&fixture, 0).await;
        guard.release().await.unwrap();
        assert!(soon("inspect", locks.inspect("job")).await.unwrap().is_none());
        until_cleaned_up(&fixture).await;
        hold(&locks).await.release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn thousand_cancelled_waiters_leave_no_keys() {
    each_backend(async |fixture: Fixture| {
        let locks = manager(&fixture, true).await;
        let guard = hold(fixture.another_manager()).await;
        let waiters: Vec<_> = (0..1000).map(|_| start_waiter(request(&locks))).collect();
        until_processes_wait(&fixture, 1).await;
        drop(waiters);
        // The process leaves the wait queue with its last waiter, although the lock is still held.
        until_processes_wait(&fixture, 0).await;
        guard.release().await.unwrap();
        until_cleaned_up(&fixture).await;
        hold(&locks).await.release().await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_cancelled_during_grant_leave_lock_free() {
    each_hand_off_setting(async |fixture, locks| {
        for round in 0..60_u64 {
            let guard = hold([fixture.another_manager(), &locks][usize::from(round % 3 == 0)]).await;
            let waiters: Vec<_> = (0..3).map(|_| start_waiter(request(&locks))).collect();
            if round % 2 == 0 {
                until_processes_wait(fixture, 1).await;
            }
            let release = spawn(guard.release());
            let begun = Instant::now();
            while begun.elapsed() < Duration::from_micros(round * 25) {
                tokio::task::yield_now().await;
            }
            drop(waiters);
            release.await.unwrap().unwrap();
            let guard = soon("the lock is free", request(&locks).acquire()).await.unwrap();
            guard.release().await.unwrap();
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_timing_out_during_grant_either_hold_or_conflict() {
    each_backend(async |fixture: Fixture| {
        let locks = manager(&fixture, true).await;
        for round in 0..30 {
            let guard = hold(fixture.another_manager()).await;
            let deadline = Instant::now() + ms(100);
            // Not `start_waiter`: on a busy machine, this wait can end within the first poll.
            let calls = [(); 4].map(|()| request(&locks).wait(ms(100)).acquire());
            let waiters = calls.map(|call| spawn(async { (call.await, Instant::now()) }));
            tokio::time::sleep(ms(85 + round)).await;
            let released = Instant::now();
            guard.release().await.unwrap();
            for call in waiters {
                match call.await.unwrap() {
                    (Ok(guard), ended) => {
                        assert!(ended >= released, "a held lock was acquired");
                        guard.lease().ensure_held().unwrap();
                        guard.release().await.unwrap();
                    }
                    (Err(error), ended) => assert!(error.is_conflict() && ended >= deadline, "{error:?}"),
                }
            }
            let next = soon("the lock is free", fixture.manager().lock("job").wait(LONG).acquire()).await;
            next.unwrap().release().await.unwrap();
        }
        until_cleaned_up(&fixture).await;
    })
    .await;
}

#[tokio::test]
async fn waiters_acquire_after_earlier_waiters_time_out() {
    each_backend(async |fixture: Fixture| {
        let locks = manager(&fixture, true).await;
        let guard = hold(fixture.another_manager()).await;
        let impatient = (0..20).map(|_| assert_times_out(request(&locks), ms(300)));
        let impatient: Vec<_> = impatient.map(spawn).collect();
        tokio::task::yield_now().await;
        let patient: Vec<_> = (0..3).map(|_| start_waiter(request(&locks))).collect();
        for call in impatient {
            call.await.unwrap();
        }
        guard.release().await.unwrap();
        assert_all_acquire(SOON, patient).await;
    })
    .await;
}

#[tokio::test]
async fn calls_beside_cancelled_ones_get_lock_or_conflict() {
    lock_tests::each_topology(ms(10), async |fixture| {
        let caller = async |number: u32| {
            for _ in 0..30 {
                let request = fixture.manager().lock(format!("key:{}", number / 5));
                let call = request.wait(ms([0, 1, 60][fastrand::usize(..3)])).run(async {});
                let patience = ms(fastrand::u64(..[15, 150][fastrand::usize(..2)]));
                tokio::select! {
                    // After a stall of the machine, `timeout` would still deliver the call's own timeout.
                    biased;
                    () = tokio::time::sleep(patience) => {}
                    result = call => assert!(result.as_ref().err().is_none_or(LockError::is_conflict), "{result:?}"),
                }
            }
        };
        futures_util::future::join_all((0..20).map(caller)).await;
    })
    .await;
}
