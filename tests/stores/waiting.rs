//! Many waiters on a custom store, which has no wait queue.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_runtime::store::LockStore;
use lock_tests::{DropPoint, SOON, Stopwatch, drop_at, eventually, poll_until, within};
use tokio::time::sleep;

use crate::test_store::{FullStore, Method, Quirk, TestStore, manager, ms};

const LONG: Duration = Duration::from_secs(600);

#[tokio::test]
async fn new_call_does_not_fail_on_earlier_calls_refusal() {
    let store = TestStore::with_rtt(ms(400));
    let locks = manager(&store).await;
    store.try_acquire("a", "other", LONG).await.unwrap();
    let early = tokio::spawn(locks.lock("a").try_acquire());
    eventually("the request is sent", LONG, async || store.count(Method::Acquire) == 2).await;
    // The first call has been refused by now, but its reply is still on the way.
    sleep(ms(300)).await;
    store.delete("a");
    let late = locks.lock("a").try_acquire().await.unwrap();
    assert!(late.is_some() != early.await.unwrap().unwrap().is_some());
}

#[tokio::test]
async fn thousand_calls_for_separate_keys_succeed_on_slow_store() {
    let locks = manager(&TestStore::with_rtt(ms(80))).await;
    let call = async |number: u32| locks.lock(number.to_string()).wait(LONG).acquire().await.map(drop);
    let calls = within(ms(4_000), "the calls", join_all((0..1_000).map(call))).await;
    assert!(calls.iter().all(Result::is_ok));
}

#[tokio::test]
async fn waiter_never_gets_grant_with_shorter_ttl_than_requested() {
    let store = TestStore::with_rtt(ms(4));
    let locks = manager(&store).await;
    let inside = AtomicU32::new(0);
    let call = async |number: u32| {
        let ttl = LONG * (1 + number % 3);
        // Some calls are cancelled, so a grant may go to a waiter with another ttl.
        let patience = if number.is_multiple_of(2) {
            ms(u64::from(number) * 4)
        } else {
            LONG
        };
        let request = locks.lock("a").ttl(ttl).wait(LONG).backoff(LONG / 2, LONG);
        let guard = tokio::time::timeout(patience, request.acquire()).await.ok()?.unwrap();
        assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
        assert!(store.remaining("a").unwrap() >= guard.lease().remaining());
        tokio::task::yield_now().await;
        inside.fetch_sub(1, Ordering::SeqCst);
        let fence = guard.fence();
        guard.release().await.unwrap();
        Some(fence)
    };
    let fences = within(ms(20_000), "the waiters", join_all((0..200).map(call))).await;
    assert!(store.count(Method::Release) >= fences.iter().flatten().count());
    store.assert_no_acquire_after_release();
}

#[tokio::test]
async fn release_notification_wakes_waiter_with_long_backoff() {
    let store = FullStore::default();
    let guard = manager(&store).await.lock("a").acquire().await.unwrap();
    let request = manager(&store).await.lock("a").wait(LONG);
    let waiter = tokio::spawn(request.backoff(LONG / 2, LONG).acquire());
    eventually("the call waits", LONG, async || store.0.count(Method::Acquire) >= 3).await;
    guard.release().await.unwrap();
    drop(within(ms(1_000), "the waiter", waiter).await.unwrap().unwrap());
}

#[tokio::test]
async fn spurious_release_notifications_cause_no_busy_loop() {
    let store = FullStore(TestStore::with_quirk(Quirk::ReleasedReturnsAtOnce));
    let _guard = manager(&store).await.lock("a").acquire().await.unwrap();
    let started = std::time::Instant::now();
    let request = manager(&store).await.lock("a").wait(ms(500));
    let error = request.acquire().await.unwrap_err();
    assert!(error.is_conflict(), "{error}");
    assert!(store.0.count(Method::Acquire) as u128 <= 20 + started.elapsed().as_millis() / 10);
}

async fn assert_other_process_gets_turns(store: impl LockStore + Clone, workers: usize) {
    let (crowded, other) = (manager(&store).await, manager(&store).await);
    let is_busy = AtomicBool::new(false);
    let keep_busy = async |locks: &LockManager| {
        loop {
            let guard = locks.lock("a").wait(LONG).acquire().await.unwrap();
            is_busy.store(true, Ordering::Relaxed);
            sleep(ms(300)).await;
            guard.release().await.unwrap();
        }
    };
    let turns = async {
        for _ in 0..2 {
            eventually("the crowd has the lock", LONG, async || is_busy.load(Ordering::Relaxed)).await;
            let guard = other.lock("a").wait(ms(60_000)).acquire().await.unwrap();
            is_busy.store(false, Ordering::Relaxed);
            guard.release().await.unwrap();
        }
    };
    poll_until(join_all((0..workers).map(|_| keep_busy(&crowded))), turns).await;
}

#[tokio::test]
async fn busy_process_does_not_starve_another() {
    tokio::join!(
        assert_other_process_gets_turns(TestStore::default(), 5),
        assert_other_process_gets_turns(TestStore::default(), 1),
        assert_other_process_gets_turns(FullStore::default(), 5),
    );
}

#[tokio::test]
async fn yielding_to_other_processes_does_not_time_out_local_waiters() {
    let locks = manager(&TestStore::default()).await;
    let stopwatch = Stopwatch::start();
    let worker = async || {
        while stopwatch.elapsed() < ms(2_500) {
            let call = Stopwatch::start();
            let result = locks.lock("a").wait(ms(200)).run(sleep(ms(2))).await;
            if let Err(error) = result {
                // Let the stopwatch notice a stall that has only just ended.
                sleep(ms(50)).await;
                assert!(call.stalled() > ms(100), "{error}");
            }
        }
    };
    tokio::join!(worker(), worker(), worker());
}

#[tokio::test]
async fn multi_key_call_follows_backoff_and_names_held_key() {
    let store = FullStore::default();
    let _guard = manager(&store).await.lock("b").acquire().await.unwrap();
    let request = manager(&store).await.lock_all(["a", "b"]).backoff(LONG, LONG);
    let error = request.wait(ms(1_000)).acquire().await.unwrap_err();
    let text = error.to_string();
    let (waited, conflict) = text.split_once(": ").unwrap();
    assert!(waited.starts_with("gave up after"), "{text}");
    assert!(conflict.starts_with("lock `b` is held by another caller"), "{text}");
    let acquires = store.0.count(Method::Acquire);
    assert!(acquires <= 12, "{acquires}");
}

#[tokio::test]
async fn cancelled_rival_does_not_leave_lock_unused() {
    let locks = manager(&TestStore::with_rtt(ms(20))).await;
    let request = |wait| locks.lock("a").wait(wait).backoff(LONG / 2, LONG);
    for point in DropPoint::all().take(5) {
        for wait in [LONG, ms(0)] {
            let rival = async { drop(drop_at(point, request(wait).run(sleep(ms(5)))).await) };
            let both = async { tokio::join!(biased; rival, request(LONG).acquire()).1 };
            let guard = within(SOON, &format!("the waiter after {point:?}"), both).await;
            guard.unwrap().release().await.unwrap();
        }
    }
}
