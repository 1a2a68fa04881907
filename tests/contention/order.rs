//! First come, first served inside a process.

use lock_tests::{Backend, Fixture, TIMEOUT, on_each_server, spawn, within};

use crate::support::{
    assert_acquire_in_order, each_hand_off_setting, hold, manager, request, soon, start_waiter, start_waiters,
    until_processes_wait,
};

const WAITERS: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_acquire_in_arrival_order() {
    each_hand_off_setting(async |fixture, locks| {
        for holder in [fixture.another_manager(), &locks] {
            let guard = hold(holder).await;
            let waiters = (0..WAITERS).map(|_| start_waiter(request(&locks))).collect();
            until_processes_wait(fixture, 1).await;
            guard.release().await.unwrap();
            assert_acquire_in_order(waiters).await;
        }
    })
    .await;
}

#[on_each_server]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_lock_is_reserved_for_shared_or_multi_key_waiter(backend: Backend) {
    let fixture = Fixture::of(backend).await;
    let (one, two) = (fixture.manager(), fixture.another_manager());
    for waits in [one.lock("job").shared(), one.lock_all(["job", "other"])] {
        for _ in 0..10 {
            let guard = hold(two).await;
            let waiter = spawn(waits.clone().wait(TIMEOUT).acquire());
            until_processes_wait(&fixture, 1).await;
            let late = two.clone();
            let comes_later = spawn(async move {
                loop {
                    if let Some(guard) = late.lock("job").try_acquire().await.unwrap() {
                        return guard.fence();
                    }
                }
            });
            // Use `force_release`. A normal release of an uncontended lock deletes the key before it
            // checks for waiters, so the later call could get in between.
            assert!(two.force_release("job").await.unwrap());
            drop(guard);
            let first = within(TIMEOUT, "the waiter", waiter).await.unwrap().unwrap();
            let fence = first.fence();
            first.release().await.unwrap();
            assert!(within(TIMEOUT, "the later call", comes_later).await.unwrap() > fence);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_behind_already_queued_call_keep_arrival_order() {
    each_hand_off_setting(async |fixture, locks| {
        let guard = hold(fixture.another_manager()).await;
        let waiters = start_waiters(fixture, (0..WAITERS).map(|_| request(&locks))).await;
        guard.release().await.unwrap();
        assert_acquire_in_order(waiters.into()).await;
    })
    .await;
}

#[tokio::test]
async fn reacquiring_holder_queues_behind_waiters() {
    each_hand_off_setting(async |fixture, locks| {
        let guard = hold(&locks).await;
        let mut waiters: Vec<_> = (0..WAITERS).map(|_| start_waiter(request(&locks))).collect();
        until_processes_wait(fixture, 1).await;
        guard.release().await.unwrap();
        // No waiter has been polled since the release, so none has finished.
        waiters.push(start_waiter(request(&locks)));
        assert_acquire_in_order(waiters).await;
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn try_acquire_does_not_overtake_waiter(backend: Backend) {
    let fixture = Fixture::of(backend).await;
    for hand_off in [true, false] {
        let locks = manager(&fixture, hand_off).await;
        let guard = hold(&locks).await;
        let waiter = start_waiter(request(&locks));
        until_processes_wait(&fixture, 1).await;
        guard.release().await.unwrap();
        for other in [&locks, fixture.another_manager()] {
            let now = soon("the refusal", other.lock("job").try_acquire()).await.unwrap();
            assert!(now.is_none(), "{now:?} overtook the waiter");
        }
        let guard = soon("the waiter", waiter).await.unwrap();
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn order_survives_cancelled_waiters() {
    each_hand_off_setting(async |fixture, locks| {
        let guard = hold(fixture.another_manager()).await;
        let mut waiters: Vec<_> = (0..WAITERS).map(|id| (id, start_waiter(request(&locks)))).collect();
        until_processes_wait(fixture, 1).await;
        waiters.retain(|(id, _)| id % 3 != 0);
        guard.release().await.unwrap();
        assert_acquire_in_order(waiters.into_iter().map(|(_, waiter)| waiter).collect()).await;
    })
    .await;
}
