//! A manager shuts down while many of its calls are waiting.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockError, current};
use lock_tests::{Fixture, SOON, TIMEOUT, each_backend, eventually, spawn, within};

use crate::support::{
    CriticalSection, LONG, Waiter, assert_all_acquire, each_hand_off_setting, hold, manager, ms, polling_request,
    request, soon, start_waiter, until_cleaned_up, until_processes_wait,
};

const MANY: usize = 200;

/// Asserts that all waiters fail at once with `ShutDown`.
async fn assert_all_refused(waiters: Vec<Waiter>) {
    let results = soon("all waiters fail", join_all(waiters)).await;
    for result in results {
        let error = result.unwrap_err();
        assert!(matches!(error, LockError::ShutDown { .. }), "{error:?}");
        assert!(!error.is_conflict() && !error.is_lost(), "{error:?}");
    }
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
            soon("the first body starts", inside.notified()).await;
            let mut ends = Box::pin(locks.shutdown(LONG));
            assert!(
                tokio::time::timeout(ms(100), ends.as_mut()).await.is_err(),
                "the shutdown did not wait for the body"
            );
            assert_all_refused(waiters).await;
            open.notify_one();
            within(SOON * 2, "the shutdown ends", ends).await;
        };
        let (first, ()) = within(TIMEOUT, "the shutdown", async { tokio::join!(first, rest) }).await;
        first.unwrap();
        assert_eq!(section.entries(), [0]);
        assert!(fixture.manager().inspect("job").await.unwrap().is_none());
    })
    .await;
}

#[tokio::test]
async fn shutdown_refuses_own_waiters_and_leaves_others_queued() {
    each_hand_off_setting(async |fixture, locks| {
        let guard = hold(fixture.another_manager()).await;
        let refused = (0..MANY).map(|_| start_waiter(request(&locks))).collect();
        until_processes_wait(fixture, 1).await;
        let others = (0..5).map(|_| start_waiter(request(fixture.manager()))).collect();
        until_processes_wait(fixture, 2).await;
        let shutdown = within(SOON * 2, "the shutdown", locks.shutdown(TIMEOUT));
        tokio::join!(shutdown, assert_all_refused(refused));
        guard.release().await.unwrap();
        assert_all_acquire(SOON, others).await;
        until_cleaned_up(fixture).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_during_hand_offs_leaves_lock_free() {
    each_hand_off_setting(async |fixture, locks| {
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
                        if let Err(error) = polling_request(&locks).run(body).await {
                            assert!(matches!(error, LockError::ShutDown { .. }), "{error:?}");
                            return;
                        }
                    }
                })
            })
            .collect();
        eventually("the tasks take turns", TIMEOUT, async || section.entries().len() > 200).await;
        within(SOON * 2, "the shutdown", locks.shutdown(Duration::from_secs(5))).await;
        let entries = section.entries().len();
        assert!(fixture.manager().inspect("job").await.unwrap().is_none());
        for task in tasks {
            soon("a task is refused", task).await.unwrap();
        }
        assert_eq!(section.entries().len(), entries, "a call acquired after the shutdown");
        hold(fixture.manager()).await.release().await.unwrap();
    })
    .await;
}
