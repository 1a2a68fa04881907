//! Waiters behind a holder that loses its lease get the lock, with higher fencing tokens.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockGuard, LockManager, LockRequest, LostReason};
use lock_tests::{Backend, Fixture, SOON, Server, TIMEOUT, each_backend, eventually, on_each_server, spawn, within};

use crate::support::{
    DEAD_WAITER_DELAY, LONG, Waiter, assert_all_acquire, connect, hold, manager, ms, polling_request, soon,
    start_waiter, until_queued,
};

/// Returns a request that renews every 100 ms to notice a loss soon. It polls, because deleting a key
/// sends no wake-up.
fn alert_request(locks: &LockManager) -> LockRequest {
    polling_request(locks).ttl(Duration::from_secs(20)).renew_every(ms(100))
}

/// Returns a holder, five waiters in its process, and five in another one.
async fn holder_and_waiters(url: &str, hand_off: bool) -> (LockGuard, Vec<Waiter>) {
    let builder = LockManager::builder().url(url).hand_off(hand_off);
    let connect = async || builder.clone().connect().await.unwrap();
    let (one, two, previous) = (connect().await, connect().await, connect().await);
    let until_waiting = async |processes| {
        let is_queued = async || {
            previous
                .inspect("job")
                .await
                .unwrap()
                .unwrap()
                .waiting_processes()
                .len()
                == processes
        };
        eventually("the processes are queued", TIMEOUT, is_queued).await;
    };
    // The holder acquires while the others already wait, so its lease could be handed off to them.
    let guard = hold(&previous).await;
    let first = start_waiter(alert_request(&one));
    until_waiting(1).await;
    let waiters = (0..10)
        .map(|id| start_waiter(alert_request([&one, &two][id / 5])))
        .collect();
    until_waiting(2).await;
    guard.release().await.unwrap();
    (soon("the first waiter", first).await.unwrap(), waiters)
}

/// Asserts that the holder notices its loss, and that all waiters then acquire the lock.
async fn assert_takeover(guard: LockGuard, waiters: Vec<Waiter>, holder_releases: bool) {
    let reason = within(SOON * 3, "the loss", guard.lease().lost()).await;
    assert!(matches!(reason, LostReason::Missing | LostReason::Taken), "{reason:?}");
    let fence = guard.fence().get();
    if holder_releases {
        assert!(guard.release().await.unwrap_err().is_lost());
    }
    // The bound is below the ttl, so an expiry cannot be what frees the lock.
    assert!(assert_all_acquire(ms(10_000), waiters).await.first_fence() > fence);
}

#[on_each_server]
#[tokio::test]
async fn waiters_acquire_after_holder_loses_lease(backend: Backend) {
    type Fault = fn(&dyn Server);
    let faults: [(&str, Fault); 3] = [
        ("no data", |server| server.clear()),
        ("no lock", |server| server.delete_lock("lock:job")),
        ("another holder", |server| {
            server.add_foreign_holder("lock:job", ms(500))
        }),
    ];
    let server = backend.start();
    for (name, fault) in faults {
        for (hand_off, holder_releases) in [(true, true), (true, false), (false, true), (false, false)] {
            println!("{name}, hand-off: {hand_off}, the holder releases: {holder_releases}");
            let (guard, waiters) = holder_and_waiters(&server.url(), hand_off).await;
            fault(&*server);
            assert_takeover(guard, waiters, holder_releases).await;
        }
    }
}

#[on_each_server]
#[tokio::test]
async fn waiters_acquire_after_forced_release(backend: Backend) {
    for hand_off in [true, false] {
        let server = backend.start();
        let (guard, waiters) = holder_and_waiters(&server.url(), hand_off).await;
        assert!(connect(&*server).await.force_release("job").await.unwrap());
        assert_takeover(guard, waiters, hand_off).await;
    }
}

#[on_each_server]
#[tokio::test]
async fn waiters_acquire_after_server_restarts_empty(backend: Backend) {
    for hand_off in [true, false] {
        let mut server = backend.start();
        let (guard, waiters) = holder_and_waiters(&server.url(), hand_off).await;
        // A waiter's first lease is short, and could expire during the restart.
        let has_full_ttl = async || guard.lease().remaining() > ms(10_000);
        eventually("the first renewal", TIMEOUT, has_full_ttl).await;
        server.restart_empty();
        assert_takeover(guard, waiters, true).await;
    }
}

#[tokio::test]
async fn body_with_lost_lease_does_not_block_local_waiters() {
    each_backend(async |fixture: Fixture| {
        let locks = manager(&fixture, true).await;
        let body = async {
            assert!(locks.force_release("job").await.unwrap());
            soon("the loss", lock_runtime::current().unwrap().lost()).await;
            // The calls run in tasks, because inside the body they would count as re-entries.
            let calls = [(); 2].map(|()| spawn(alert_request(&locks).run(async {})));
            for result in soon("the other calls", join_all(calls)).await {
                result.unwrap().unwrap();
            }
        };
        alert_request(&locks).continue_when_lost().run(body).await.unwrap();
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn waiters_keep_waiting_after_foreign_client_overwrites_lock(backend: Backend) {
    let server = backend.start();
    let (guard, waiters) = holder_and_waiters(&server.url(), true).await;
    server.add_foreign_holder("lock:job", LONG);
    assert_eq!(soon("the loss", guard.lease().lost()).await, LostReason::Taken);
    assert!(guard.release().await.unwrap_err().is_lost());
    let mut any = futures_util::future::select_all(waiters);
    let early = tokio::time::timeout(ms(1500), &mut any).await;
    assert!(early.is_err(), "a lost lease was handed off");
    assert_eq!(server.holder("lock:job").as_deref(), Some("foreign"));
    server.delete_lock("lock:job");
    assert_all_acquire(SOON + DEAD_WAITER_DELAY, any.into_inner()).await;
}

#[on_each_server]
#[tokio::test]
async fn waiters_acquire_after_wait_queue_is_deleted(backend: Backend) {
    let server = backend.start();
    let managers = [connect(&*server).await, connect(&*server).await];
    let guard = hold(&connect(&*server).await).await;
    let waiters = (0..10)
        .map(|id| start_waiter(alert_request(&managers[id / 5])))
        .collect();
    until_queued(&*server, 2).await;
    server.delete_waiters();
    guard.release().await.unwrap();
    assert_all_acquire(SOON + DEAD_WAITER_DELAY, waiters).await;
}
