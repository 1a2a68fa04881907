//! First come, first served inside a process.

use lock_runtime::LockManager;
use lock_tests::{Fixture, TIMEOUT, each_backend, spawn, within};

use crate::support::{
    CriticalSection, hold, manager, request, served, soon, start_waiter, start_waiters, until_processes_wait,
};

const WAITERS: usize = 20;

async fn kept(fixture: &Fixture, locks: &LockManager, holder: &LockManager) {
    let guard = hold(holder).await;
    let waiters = (0..WAITERS).map(|_| start_waiter(request(locks))).collect();
    until_processes_wait(fixture, 1).await;
    let section = CriticalSection::default();
    let served = spawn(async move { served(waiters, &section).await });
    guard.release().await.unwrap();
    let order = within(TIMEOUT, "all are served", served).await.unwrap();
    assert_eq!(order, (0..WAITERS).collect::<Vec<_>>());
}

#[tokio::test]
async fn waiters_acquire_in_arrival_order() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let locks = manager(&fixture, hand_off).await;
            kept(&fixture, &locks, fixture.another_manager()).await;
        }
    })
    .await;
}

#[tokio::test]
async fn waiters_are_served_in_the_order_in_which_they_came_when_their_own_process_releases() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let locks = manager(&fixture, hand_off).await;
            kept(&fixture, &locks, &locks).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_lock_is_reserved_for_shared_or_multi_key_waiter() {
    let fixture = Fixture::redis().await;
    let (one, two) = (fixture.manager(), fixture.another_manager());
    for waits in [one.lock("job").shared(), one.lock_all(["job", "other"])] {
        for _ in 0..20 {
            let guard = hold(two).await;
            let waiters = spawn(waits.clone().wait(TIMEOUT).acquire());
            until_processes_wait(&fixture, 1).await;
            let late = two.clone();
            let comes_later = spawn(async move {
                loop {
                    if let Some(guard) = late.lock("job").try_acquire().await.unwrap() {
                        return guard.fence();
                    }
                }
            });
            // A holder that has not waited deletes the lock first, and looks for waiters then.
            assert!(two.force_release("job").await.unwrap());
            drop(guard);
            let first = within(TIMEOUT, "the waiter", waiters).await.unwrap().unwrap();
            let fence = first.fence();
            first.release().await.unwrap();
            assert!(within(TIMEOUT, "the other one", comes_later).await.unwrap() > fence);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_order_is_kept_when_several_threads_run_the_waiters() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let locks = manager(&fixture, hand_off).await;
            kept(&fixture, &locks, &locks).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_join_queued_waiter_keep_arrival_order() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let locks = manager(&fixture, hand_off).await;
            let guard = hold(fixture.another_manager()).await;
            let waiters = start_waiters(&fixture, (0..WAITERS).map(|_| request(&locks))).await;
            let section = CriticalSection::default();
            let served = spawn(async move { served(waiters.into(), &section).await });
            guard.release().await.unwrap();
            let order = within(TIMEOUT, "all are served", served).await.unwrap();
            assert_eq!(order, (0..WAITERS).collect::<Vec<_>>());
        }
    })
    .await;
}

#[tokio::test]
async fn reacquiring_holder_queues_behind_waiters() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let locks = manager(&fixture, hand_off).await;
            let guard = hold(&locks).await;
            let mut waiters: Vec<_> = (0..WAITERS).map(|_| start_waiter(request(&locks))).collect();
            until_processes_wait(&fixture, 1).await;
            guard.release().await.unwrap();
            // Nobody who waits was polled since, so none can have gone already.
            waiters.push(start_waiter(request(&locks)));
            let order = served(waiters, &CriticalSection::default()).await;
            assert_eq!(order, (0..=WAITERS).collect::<Vec<_>>());
        }
    })
    .await;
}

#[tokio::test]
async fn try_acquire_does_not_overtake_waiter() {
    let fixture = Fixture::redis().await;
    for hand_off in [true, false] {
        let locks = manager(&fixture, hand_off).await;
        let guard = hold(&locks).await;
        let waiters = start_waiter(request(&locks));
        until_processes_wait(&fixture, 1).await;
        guard.release().await.unwrap();
        for other in [&locks, fixture.another_manager()] {
            let now = soon("an answer", other.lock("job").try_acquire()).await.unwrap();
            assert!(now.is_none(), "it was given {now:?} before one who waited");
        }
        let guard = soon("the waiter is served", waiters).await.unwrap();
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn order_survives_cancelled_waiters() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let locks = manager(&fixture, hand_off).await;
            let guard = hold(fixture.another_manager()).await;
            let mut waiters: Vec<_> = (0..WAITERS).map(|id| (id, start_waiter(request(&locks)))).collect();
            until_processes_wait(&fixture, 1).await;
            waiters.retain(|(id, _)| id % 3 != 0);
            let (left, waiters): (Vec<_>, Vec<_>) = waiters.into_iter().unzip();
            guard.release().await.unwrap();
            let order = served(waiters, &CriticalSection::default()).await;
            let order: Vec<_> = order.into_iter().map(|index| left[index]).collect();
            assert_eq!(order, left);
        }
    })
    .await;
}
