//! A lease is lost while others wait: its holder is notified, and the waiters get the lock with
//! higher fencing tokens.

use std::time::{Duration, Instant};

use lock_runtime::{LockGuard, LockManager, LostReason};
use lock_tests::{Fixture, RedisServer, SOON, TIMEOUT, each_backend, spawn, within};

use crate::support::{
    CriticalSection, DEAD_WAITER_DELAY, LONG, Waiter, all_served, manager, ms, soon, start_waiter,
    until_processes_wait, until_queued,
};

/// A request that is renewed ten times a second, so that what happens to the key is noticed soon,
/// and looks again as often as is usual, because who tampers with a key wakes nobody.
fn watched(locks: &LockManager) -> lock_runtime::LockRequest {
    locks
        .lock("job")
        .ttl(Duration::from_secs(20))
        .renew_every(ms(100))
        .wait(LONG)
}

/// A holder of these managers' first, five that wait in its own process, and five in another.
struct Scene {
    fixture: Fixture,
    guard: LockGuard,
    waiters: Vec<Waiter>,
}

async fn scene(fixture: Fixture, hand_off: bool) -> Scene {
    println!("on {}, hand-off: {hand_off}", fixture.name());
    let (one, two) = (manager(&fixture, hand_off).await, manager(&fixture, hand_off).await);
    // The holder got the lock while its neighbours waited already, so that it may hand it on.
    let before = fixture.manager().lock("job").ttl(LONG).acquire().await.unwrap();
    let first = start_waiter(watched(&one));
    until_processes_wait(&fixture, 1).await;
    let mut waiters: Vec<_> = (0..5).map(|_| start_waiter(watched(&one))).collect();
    waiters.extend((0..5).map(|_| start_waiter(watched(&two))));
    until_processes_wait(&fixture, 2).await;
    before.release().await.unwrap();
    let guard = soon("the first gets the lock", first).await.unwrap();
    Scene {
        fixture,
        guard,
        waiters,
    }
}

impl Scene {
    /// The holder is told, and then all others get the lock, whether the holder ends or not.
    async fn goes_on(self, reasons: &[LostReason], holder_ends: bool) {
        let reason = soon("the holder is told", self.guard.lease().lost()).await;
        assert!(reasons.contains(&reason), "{reason:?}");
        let fence = self.guard.fence().get();
        let kept = if holder_ends {
            assert!(self.guard.release().await.unwrap_err().is_lost());
            None
        } else {
            Some(self.guard)
        };
        let (section, begun) = (CriticalSection::default(), Instant::now());
        let served = within(TIMEOUT / 3, "the others go on", all_served(self.waiters, &section)).await;
        assert_eq!(served, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
        println!("the others went on within {:?}", begun.elapsed());
        assert!(section.first_fence() > fence, "the loss did not end the fence {fence}");
        drop(kept);
    }
}

const GONE: &[LostReason] = &[LostReason::Missing, LostReason::Taken];

/// The lease is lost by this command, and the others continue.
async fn lost_by(command: &[&str], hand_off: bool, holder_ends: bool) {
    let scene = scene(Fixture::redis().await, hand_off).await;
    scene.fixture.server().unwrap().cli(command);
    scene.goes_on(GONE, holder_ends).await;
}

const FLUSH: &[&str] = &["FLUSHALL"];
const DELETE: &[&str] = &["DEL", "lock:job"];
/// Its thief does not keep the lock for long.
const STEAL: &[&str] = &["SET", "lock:job", "thief", "PX", "1500"];

#[tokio::test]
async fn waiters_acquire_after_holder_loses_lease() {
    lost_by(FLUSH, true, true).await;
    lost_by(FLUSH, false, true).await;
}

#[tokio::test]
async fn the_others_go_on_after_the_key_was_deleted() {
    lost_by(DELETE, true, true).await;
    lost_by(DELETE, false, true).await;
}

#[tokio::test]
async fn the_others_go_on_after_the_token_was_overwritten_and_the_thief_has_gone() {
    lost_by(STEAL, true, true).await;
    lost_by(STEAL, false, true).await;
}

#[tokio::test]
async fn with_hand_off_the_others_go_on_also_while_the_holder_of_a_lost_lease_goes_on() {
    lost_by(FLUSH, true, false).await;
    lost_by(DELETE, true, false).await;
    lost_by(STEAL, true, false).await;
}

#[tokio::test]
async fn without_hand_off_the_others_go_on_also_while_the_holder_of_a_lost_lease_goes_on() {
    lost_by(FLUSH, false, false).await;
    lost_by(DELETE, false, false).await;
    lost_by(STEAL, false, false).await;
}

#[tokio::test]
async fn body_with_lost_lease_does_not_block_local_waiters() {
    each_backend(async |fixture: Fixture| {
        let locks = manager(&fixture, true).await;
        let section = CriticalSection::default();
        let body = async {
            assert!(locks.force_release("job").await.unwrap());
            soon("the loss", lock_runtime::current().unwrap().lost()).await;
            // A task is a stranger to the body around it.
            let calls = (0..2).map(|id| {
                let (request, section) = (watched(&locks), section.clone());
                let call = async move {
                    let guard = request.acquire().await.unwrap();
                    drop(section.enter(id, guard.lease()));
                    guard.release().await.unwrap();
                };
                spawn(call)
            });
            let calls = futures_util::future::join_all(calls);
            soon("the others go on", calls)
                .await
                .into_iter()
                .for_each(Result::unwrap);
        };
        watched(&locks).continue_when_lost().run(body).await.unwrap();
        assert_eq!(section.counts(2), [1, 1]);
    })
    .await;
}

#[tokio::test]
async fn waiters_do_not_acquire_while_foreign_client_replaces_holder() {
    let scene = scene(Fixture::redis().await, true).await;
    let server = scene.fixture.server().unwrap();
    server.cli(&["SET", "lock:job", "thief", "PX", "600000"]);
    let reason = soon("the holder is told", scene.guard.lease().lost()).await;
    assert_eq!(reason, LostReason::Taken);
    assert!(scene.guard.release().await.unwrap_err().is_lost());
    let mut calls = futures_util::future::select_all(scene.waiters);
    let early = tokio::time::timeout(ms(1500), &mut calls).await;
    assert!(early.is_err(), "somebody was handed a lost lease");
    assert_eq!(server.get("lock:job").as_deref(), Some("thief"));
    server.cli(&["DEL", "lock:job"]);
    let order = within(
        SOON + DEAD_WAITER_DELAY,
        "the others go on",
        all_served(calls.into_inner(), &CriticalSection::default()),
    )
    .await;
    assert_eq!(order.len(), 10);
}

#[tokio::test]
async fn waiters_acquire_after_forced_release() {
    for hand_off in [true, false] {
        let scene = scene(Fixture::redis().await, hand_off).await;
        assert!(scene.fixture.another_manager().force_release("job").await.unwrap());
        scene.goes_on(GONE, hand_off).await;
    }
}

#[tokio::test]
async fn waiters_acquire_after_server_restarts_empty() {
    for hand_off in [true, false] {
        let mut server = RedisServer::start();
        let connect = || LockManager::builder().url(server.url()).hand_off(hand_off).connect();
        let (one, two) = (connect().await.unwrap(), connect().await.unwrap());
        let guard = watched(&one).acquire().await.unwrap();
        let mut waiters: Vec<_> = (0..5).map(|_| start_waiter(watched(&one))).collect();
        waiters.extend((0..5).map(|_| start_waiter(watched(&two))));
        until_queued(&server, 2).await;
        server.restart();
        let reason = within(SOON * 3, "the holder is told", guard.lease().lost()).await;
        assert!(GONE.contains(&reason), "{reason:?}");
        let (fence, section) = (guard.fence().get(), CriticalSection::default());
        drop(guard);
        let order = within(TIMEOUT, "the others go on", all_served(waiters, &section)).await;
        assert!(section.first_fence() > fence);
        assert_eq!(order.len(), 10);
    }
}

#[tokio::test]
async fn waiters_acquire_after_wait_queue_is_deleted() {
    let server = RedisServer::start();
    let connect = || LockManager::connect(server.url());
    let (holder, one, two) = (
        connect().await.unwrap(),
        connect().await.unwrap(),
        connect().await.unwrap(),
    );
    let guard = holder.lock("job").ttl(LONG).acquire().await.unwrap();
    let mut waiters: Vec<_> = (0..5).map(|_| start_waiter(watched(&one))).collect();
    waiters.extend((0..5).map(|_| start_waiter(watched(&two))));
    until_queued(&server, 2).await;
    for key in server.keys() {
        if key != "lock:job" {
            server.cli(&["DEL", &key]);
        }
    }
    guard.release().await.unwrap();
    let order = within(
        SOON + DEAD_WAITER_DELAY,
        "all go on",
        all_served(waiters, &CriticalSection::default()),
    )
    .await;
    assert_eq!(order.len(), 10);
}
