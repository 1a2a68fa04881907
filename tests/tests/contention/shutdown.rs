//! A manager shuts down while many of its calls are waiting.

use std::time::{Duration, Instant};

use lock_runtime::{LockError, current};
use lock_tests::{Fixture, SOON, TIMEOUT, each_backend, eventually, spawn, within};

use crate::support::{
    CriticalSection, LONG, Waiter, all_served, helper_keys, hold, manager, ms, request, soon, start_waiter, until_only,
    until_processes_wait,
};

const MANY: usize = 200;

/// All of them are told immediately that the manager shuts down.
async fn assert_all_refused(waiters: Vec<Waiter>) {
    let results = soon("all are answered", futures_util::future::join_all(waiters)).await;
    for result in results {
        let error = result.unwrap_err();
        assert!(matches!(error, LockError::ShutDown { .. }), "{error:?}");
        assert!(!error.is_conflict() && !error.is_lost(), "{error:?}");
    }
}

#[tokio::test]
async fn all_waiters_are_refused_at_once_and_nothing_is_left_behind() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let locks = manager(&fixture, hand_off).await;
            let helpers = match fixture.server() {
                Some(server) => helper_keys(server, &locks).await,
                None => Vec::new(),
            };
            let guard = hold(fixture.another_manager()).await;
            let waiters = (0..MANY).map(|_| start_waiter(request(&locks))).collect();
            until_processes_wait(&fixture, 1).await;
            let ends = {
                let locks = locks.clone();
                spawn(async move { locks.shutdown(TIMEOUT).await })
            };
            assert_all_refused(waiters).await;
            within(SOON * 2, "the shutdown ends", ends).await.unwrap();
            guard.lease().ensure_held().unwrap();
            guard.release().await.unwrap();
            assert!(
                fixture.manager().inspect("job").await.unwrap().is_none(),
                "somebody got the lock"
            );
            if let Some(server) = fixture.server() {
                until_only(server, &helpers).await;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn shutdown_lets_running_body_finish_and_admits_no_waiter() {
    each_backend(async |fixture: Fixture| {
        let locks = manager(&fixture, true).await;
        let section = CriticalSection::default();
        let guard = hold(fixture.another_manager()).await;
        let (inside, open) = (tokio::sync::Notify::new(), tokio::sync::Notify::new());
        let body = async {
            let _entry = section.enter(0, &current().unwrap());
            inside.notify_one();
            open.notified().await;
        };
        let first = request(&locks).run(body);
        let rest = async {
            until_processes_wait(&fixture, 1).await;
            let waiters: Vec<_> = (0..MANY).map(|_| start_waiter(request(&locks))).collect();
            guard.release().await.unwrap();
            soon("the first is in", inside.notified()).await;
            let mut ends = Box::pin(locks.shutdown(LONG));
            assert!(
                tokio::time::timeout(ms(100), ends.as_mut()).await.is_err(),
                "a body still runs"
            );
            assert_all_refused(waiters).await;
            open.notify_one();
            within(SOON * 2, "the shutdown ends", ends).await;
        };
        let (first, ()) = within(TIMEOUT, "all is over", futures_util::future::join(first, rest)).await;
        first.unwrap();
        assert_eq!(section.entries(), [0]);
        assert!(
            fixture.manager().inspect("job").await.unwrap().is_none(),
            "somebody got the lock"
        );
    })
    .await;
}

#[tokio::test]
async fn shutdown_refuses_own_waiters_and_leaves_others_queued() {
    each_backend(async |fixture: Fixture| {
        let (ends, stays) = (manager(&fixture, true).await, manager(&fixture, true).await);
        let guard = hold(fixture.another_manager()).await;
        let refused: Vec<_> = (0..20).map(|_| start_waiter(request(&ends))).collect();
        until_processes_wait(&fixture, 1).await;
        let waiters = (0..20).map(|_| start_waiter(request(&stays))).collect();
        until_processes_wait(&fixture, 2).await;
        within(SOON * 2, "it shuts down", ends.shutdown(TIMEOUT)).await;
        assert_all_refused(refused).await;
        let released = Instant::now();
        guard.release().await.unwrap();
        let order = within(
            SOON,
            "the others go on",
            all_served(waiters, &CriticalSection::default()),
        )
        .await;
        println!(
            "on {}: all others were served within {:?}",
            fixture.name(),
            released.elapsed()
        );
        assert_eq!(order, (0..20).collect::<Vec<_>>());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_during_hand_offs_leaves_lock_free() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let locks = manager(&fixture, hand_off).await;
            let section = CriticalSection::default();
            let tasks: Vec<_> = (0..32)
                .map(|id| {
                    let (locks, section) = (locks.clone(), section.clone());
                    spawn(async move {
                        loop {
                            let body = async {
                                let _entry = section.enter(id, &current().unwrap());
                                tokio::task::yield_now().await;
                            };
                            if let Err(error) = locks.lock("job").ttl(LONG).wait(LONG).run(body).await {
                                assert!(matches!(error, LockError::ShutDown { .. }), "{error:?}");
                                return;
                            }
                        }
                    })
                })
                .collect();
            eventually("they take turns", TIMEOUT, async || section.entries().len() > 200).await;
            within(SOON * 2, "it shuts down", locks.shutdown(Duration::from_secs(5))).await;
            let entries = section.entries().len();
            assert!(
                fixture.manager().inspect("job").await.unwrap().is_none(),
                "the lock is still held"
            );
            for task in tasks {
                soon("a task is refused", task).await.unwrap();
            }
            assert_eq!(
                section.entries().len(),
                entries,
                "somebody got the lock after the shutdown"
            );
            hold(fixture.manager()).await.release().await.unwrap();
        }
    })
    .await;
}
