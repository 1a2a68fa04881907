//! Other waiters continue when a process dies, or when the caller that polls for them is cancelled.

use std::time::{Duration, Instant};

use lock_runtime::{LockManager, LockRequest};
use lock_tests::{Fixture, RedisServer, SOON, each_backend, spawn, within};

use crate::neighbour::Contender;
use crate::support::{
    CriticalSection, DEAD_WAITER_DELAY, all_served, helper_keys, hold, manager, ms, polling_request, request,
    start_waiter, until_only, until_processes_wait, until_queued,
};

async fn connect(server: &RedisServer) -> LockManager {
    LockManager::connect(&server.url()).await.unwrap()
}

/// A process at the front of the line is killed, five wait behind it.
async fn killed_at_the_front(often: &str, behind: fn(&LockManager) -> LockRequest) {
    let server = RedisServer::start();
    let (holder, locks) = (connect(&server).await, connect(&server).await);
    let helpers = helper_keys(&server, &holder).await;
    let guard = hold(&holder).await;
    let mut front = Contender::start(&server.url(), true).await;
    front.send(&format!("keep job 600000 {often}"));
    until_queued(&server, 1).await;
    let waiters: Vec<_> = (0..5).map(|_| start_waiter(behind(&locks))).collect();
    until_queued(&server, 2).await;
    front.kill();
    let released = Instant::now();
    guard.release().await.unwrap();
    let order = within(
        DEAD_WAITER_DELAY + SOON,
        "the others go on",
        all_served(waiters, &CriticalSection::default()),
    )
    .await;
    println!("a dead waiter at the front cost {:?}", released.elapsed());
    assert_eq!(order, [0, 1, 2, 3, 4]);
    assert!(!front.has_acquired());
    until_only(&server, &helpers).await;
}

#[tokio::test]
async fn killed_first_waiter_delays_others_briefly() {
    killed_at_the_front("usual", polling_request).await;
}

#[tokio::test]
async fn a_killed_next_waiter_delays_little_also_if_it_checked_seldom() {
    killed_at_the_front("seldom", polling_request).await;
}

#[tokio::test]
async fn a_killed_next_waiter_delays_little_also_if_the_others_check_seldom() {
    killed_at_the_front("usual", request).await;
}

#[tokio::test]
async fn each_killed_waiter_delays_others_briefly() {
    const DEAD: u32 = 3;
    let server = RedisServer::start();
    let (holder, locks) = (connect(&server).await, connect(&server).await);
    let guard = hold(&holder).await;
    let mut dead = Vec::new();
    for number in 1..=DEAD as usize {
        let mut one = Contender::start(&server.url(), number % 2 == 0).await;
        one.send("keep job 600000 usual");
        until_queued(&server, number).await;
        dead.push(one);
    }
    let waiters: Vec<_> = (0..5).map(|_| start_waiter(polling_request(&locks))).collect();
    until_queued(&server, DEAD as usize + 1).await;
    dead.iter_mut().for_each(Contender::kill);
    let released = Instant::now();
    guard.release().await.unwrap();
    let bound = DEAD_WAITER_DELAY * DEAD + SOON;
    within(
        bound,
        "the others go on",
        all_served(waiters, &CriticalSection::default()),
    )
    .await;
    println!("{DEAD} dead waiters cost {:?}", released.elapsed());
}

#[tokio::test]
async fn waiters_acquire_after_ttl_of_killed_holder() {
    let ttl = Duration::from_secs(2);
    let server = RedisServer::start();
    let locks = connect(&server).await;
    let mut holder = Contender::start(&server.url(), true).await;
    holder.send("keep job 2000 seldom");
    let fence = holder.until_acquired().await;
    let waiters: Vec<_> = (0..5).map(|_| start_waiter(request(&locks))).collect();
    until_queued(&server, 1).await;
    holder.kill();
    let left = server
        .ttl("lock:job")
        .expect("a dead process leaves its lock to the ttl");
    assert!(left <= ttl);
    let section = CriticalSection::default();
    let order = within(left + SOON, "the others go on", all_served(waiters, &section)).await;
    assert_eq!(order, [0, 1, 2, 3, 4]);
    assert!(section.fence() > fence);
}

#[tokio::test]
async fn waiter_killed_during_grant_delays_others_briefly() {
    let server = RedisServer::start();
    let (holder, locks) = (connect(&server).await, connect(&server).await);
    let guard = hold(&holder).await;
    let mut front = Contender::start(&server.url(), true).await;
    front.send("keep job 1000 usual");
    until_queued(&server, 1).await;
    let waiters: Vec<_> = (0..3).map(|_| start_waiter(polling_request(&locks))).collect();
    until_queued(&server, 2).await;
    guard.release().await.unwrap();
    front.kill();
    let bound = Duration::from_secs(1) + DEAD_WAITER_DELAY + SOON;
    let order = within(
        bound,
        "the others go on",
        all_served(waiters, &CriticalSection::default()),
    )
    .await;
    assert_eq!(order, [0, 1, 2]);
}

#[tokio::test]
async fn when_the_caller_that_came_first_gives_up_the_others_go_on() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let locks = manager(&fixture, hand_off).await;
            let guard = hold(fixture.another_manager()).await;
            let mut waiters: Vec<_> = (0..6).map(|_| start_waiter(request(&locks))).collect();
            until_processes_wait(&fixture, 1).await;
            drop(waiters.remove(0));
            drop(waiters.remove(0));
            guard.release().await.unwrap();
            let section = CriticalSection::default();
            let order = within(SOON, "the others go on", all_served(waiters, &section)).await;
            assert_eq!(order, [0, 1, 2, 3]);
        }
    })
    .await;
}

#[tokio::test]
async fn aborting_first_waiter_during_release_blocks_no_other() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let locks = manager(&fixture, hand_off).await;
            for round in 0..20 {
                let guard = hold(fixture.another_manager()).await;
                let first = start_waiter(request(&locks));
                let waiters: Vec<_> = (0..4).map(|_| start_waiter(request(&locks))).collect();
                // In some rounds as soon as it has asked, in others when it surely is in the queue.
                if round % 2 == 0 {
                    until_processes_wait(&fixture, 1).await;
                }
                // Before, with, or after the release.
                let release = async {
                    for _ in 0..round {
                        tokio::task::yield_now().await;
                    }
                    guard.release().await.unwrap();
                };
                let abort = async {
                    for _ in 0..20 - round {
                        tokio::task::yield_now().await;
                    }
                    // It may have had the lock by then, which is released.
                    drop(first);
                };
                futures_util::future::join(release, abort).await;
                let section = CriticalSection::default();
                let order = within(
                    SOON + DEAD_WAITER_DELAY,
                    "the others go on",
                    all_served(waiters, &section),
                )
                .await;
                assert_eq!(order, [0, 1, 2, 3]);
            }
        }
    })
    .await;
}

#[tokio::test]
async fn dropping_runtime_of_first_waiter_blocks_no_other() {
    each_backend(async |fixture: Fixture| {
        let locks = manager(&fixture, true).await;
        let guard = hold(fixture.another_manager()).await;
        let (requested, has_requested) = std::sync::mpsc::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let first = locks.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap();
            let _inside = runtime.enter();
            let _first = start_waiter(request(&first));
            requested.send(()).unwrap();
            let _ = ended.recv();
        });
        has_requested.recv().unwrap();
        let waiters: Vec<_> = (0..4).map(|_| start_waiter(request(&locks))).collect();
        until_processes_wait(&fixture, 1).await;
        end.send(()).unwrap();
        tokio::task::spawn_blocking(|| thread.join().unwrap()).await.unwrap();
        guard.release().await.unwrap();
        let order = within(
            SOON + DEAD_WAITER_DELAY,
            "the others go on",
            all_served(waiters, &CriticalSection::default()),
        )
        .await;
        assert_eq!(order, [0, 1, 2, 3]);
    })
    .await;
}

#[tokio::test]
async fn dropping_unpolled_first_waiter_unblocks_others() {
    each_backend(async |fixture: Fixture| {
        let locks = manager(&fixture, true).await;
        let guard = hold(fixture.another_manager()).await;
        let mut first = Box::pin(request(&locks).acquire());
        assert!(tokio::time::timeout(ms(100), first.as_mut()).await.is_err());
        let waiters: Vec<_> = (0..4).map(|_| start_waiter(request(&locks))).collect();
        until_processes_wait(&fixture, 1).await;
        guard.release().await.unwrap();
        let section = CriticalSection::default();
        let others = spawn(async move { all_served(waiters, &section).await });
        tokio::time::sleep(ms(100)).await;
        drop(first);
        let order = within(SOON + DEAD_WAITER_DELAY, "the others go on", others)
            .await
            .unwrap();
        assert_eq!(order, [0, 1, 2, 3]);
    })
    .await;
}
