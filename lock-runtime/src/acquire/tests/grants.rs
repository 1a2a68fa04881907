//! Which caller may use a grant, and what happens to a grant that none can use.

use super::*;

/// While the grant is in flight, the server may lose the lock and grant it with a larger fencing
/// token. A call that starts after that must not get the smaller one.
#[tokio::test(start_paused = true)]
async fn a_call_never_gets_a_fencing_token_that_was_requested_before_it_started() {
    let grant = |first| {
        let first = Fence::from(first);
        Ok(Acquired::granted(Fences { first, count: 64 }))
    };
    for is_cancelled in [false, true] {
        let replies = [(AT_ONCE, Ok(BUSY)), (ms(500), grant(100)), (ms(50), grant(200))];
        let (_backend, manager) = MockBackend::default().acquires(replies).manager();
        let options = waiting(LONG);
        // The first call either hands its lease off, or leaves the grant to the acquire task.
        let first = timeout(if is_cancelled { ms(400) } else { LONG }, acquire(&manager, &options));
        let later = async {
            sleep(ms(300)).await;
            acquire(&manager, &options).await.unwrap().inner().fence.get()
        };
        let (was_cancelled, fence) = tokio::join!(first.map(|outcome| outcome.is_err()), later);
        assert_eq!((was_cancelled, fence), (is_cancelled, 200));
    }
}

/// Returns the fencing tokens of a call that starts now, and of one that starts after 300 ms. A
/// notification grants the lock with token 100 after `delay`.
async fn fences_around_a_grant(backend: &MockBackend, manager: &Arc<ManagerInner>, delay: Duration) -> (u64, u64) {
    let grant = Notification::Granted {
        fence: Fence::from(100),
        request_number: 1,
    };
    *backend.notification.lock().unwrap() = Some((Instant::now() + delay, grant));
    let fence_after = async |start| {
        sleep(start).await;
        acquire(manager, &waiting(LONG)).await.unwrap().inner().fence.get()
    };
    tokio::join!(fence_after(AT_ONCE), fence_after(ms(300)))
}

/// The poll tells the waiter when the new holder's lock expires, in case that holder is dead.
#[tokio::test(start_paused = true)]
async fn the_next_waiter_puts_off_its_poll_briefly_unless_a_newer_call_needs_it() {
    for (notification, notified_at, calls, polled_at) in [
        (Notification::Next, 2, 1, 10),
        (Notification::Next, 2, 2, 0),
        (Notification::Next, 40, 1, 40),
        (Notification::Changed, 2, 1, 0),
    ] {
        let replies = [BUSY, Acquired::Queued(None), Acquired::Queued(None)];
        let (backend, manager) = MockBackend::default()
            .acquires(replies.map(|reply| (AT_ONCE, Ok(reply))))
            .manager();
        let began = Instant::now();
        *backend.notification.lock().unwrap() = Some((began + ms(notified_at), notification));
        let call_after = async |start| {
            sleep(ms(start)).await;
            assert!(timeout(ms(100), acquire(&manager, &waiting(LONG))).await.is_err());
        };
        futures_util::future::join_all((0..calls).map(call_after)).await;
        let sent = backend.acquired(began);
        assert_eq!(sent, [0, 0, polled_at], "{notification:?}, {calls} calls");
    }
}

/// A notification does not say when the server issued its token, so that may be as early as the
/// request that queued the claim.
#[tokio::test(start_paused = true)]
async fn a_call_never_gets_a_fencing_token_from_a_notification_that_may_be_older_than_the_call() {
    let queued = (AT_ONCE, Ok(Acquired::Queued(None)));
    let newer = (ms(50), Ok(Acquired::granted(Fences::one(Fence::from(200)))));
    let (backend, manager) = MockBackend::default()
        .acquires([(AT_ONCE, Ok(BUSY)), queued, newer])
        .manager();
    assert_eq!(fences_around_a_grant(&backend, &manager, ms(500)).await, (100, 200));
}

/// A holder that has lost the lock may release it long after the server has passed it on.
#[tokio::test(start_paused = true)]
async fn only_a_confirmed_release_shows_that_a_notification_is_newer_than_a_call() {
    for (released, fence) in [
        (Released::Done, 101),
        (Released::Missing, 200),
        (Released::Unconfirmed, 200),
    ] {
        let (queued, newer) = (Acquired::Queued(None), Acquired::granted(Fences::one(Fence::from(200))));
        let (backend, manager) = MockBackend::default()
            .acquires([BUSY, granted(), BUSY, queued, newer].map(|reply| (ms(40), Ok(reply))))
            .releases([(ms(40), Ok(released))])
            .manager();
        let holder = acquire(&manager, &waiting(LONG)).await.unwrap();
        let release = async {
            sleep(ms(400)).await;
            drop(holder);
        };
        // The notification arrives just before the reply to the release.
        let (fences, ()) = tokio::join!(fences_around_a_grant(&backend, &manager, ms(430)), release);
        assert_eq!(fences, (100, fence));
    }
}

/// Otherwise the abandoned claim could refuse that request, although no caller holds the lock.
#[tokio::test(start_paused = true)]
async fn a_grant_that_no_caller_can_use_is_released_before_the_next_request() {
    let (backend, manager) = MockBackend::default()
        .acquires([BUSY, granted(), granted()].map(|reply| (ms(40), Ok(reply))))
        .releases([(ms(40), Ok(Released::Done))])
        .manager();
    let (options, began) = (waiting(LONG), Instant::now());
    let other_label = async {
        sleep(ms(50)).await;
        acquire(&manager, &waiting(LONG).hold_at_least(ms(10))).await
    };
    let (cancelled, lease) = tokio::join!(timeout(ms(60), acquire(&manager, &options)), other_label);
    assert!(cancelled.is_err() && lease.is_ok());
    assert_eq!(backend.released(began), [80]);
    assert_eq!(backend.acquired(began), [0, 40, 120]);
}

#[tokio::test(start_paused = true)]
async fn callers_that_give_up_before_each_reply_do_not_keep_the_lock_held() {
    let replies = std::iter::once(BUSY).chain(std::iter::repeat_with(granted).take(100));
    let (backend, manager) = MockBackend::default()
        .acquires(replies.map(|reply| (ms(80), Ok(reply))))
        .manager();
    let (options, began) = (waiting(LONG), Instant::now());
    let impatient = async |(start, patience)| {
        sleep(ms(start)).await;
        assert!(timeout(ms(patience), acquire(&manager, &options)).await.is_err());
    };
    let calls = (2..100).map(|number| (number * 20 + 5, 50)).chain([(0, 100)]);
    futures_util::future::join_all(calls.map(impatient)).await;
    assert_eq!(backend.released(began).first(), Some(&240));
}
