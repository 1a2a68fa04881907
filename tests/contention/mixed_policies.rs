//! Non-waiting calls and jobs that compete with waiters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::jobs::Outcome;
use lock_runtime::{LockError, LockManager, current, distributed_lock};
use lock_tests::{Fixture, TIMEOUT, each_backend, eventually, spawn, within};

use crate::support::{
    CriticalSection, LONG, each_hand_off_setting, hold, manager, request, soon, start_waiter, until_processes_wait,
};

#[distributed_lock(key = "job", ttl = "10m", manager = locks)]
async fn fails(locks: &LockManager, section: &CriticalSection) -> Result<(), LockError> {
    body(section).await;
    Ok(())
}

#[distributed_lock(key = "job", ttl = "10m", on_conflict = "skip", manager = locks)]
async fn skips(locks: &LockManager, section: &CriticalSection) -> Result<Option<()>, LockError> {
    body(section).await;
    Ok(Some(()))
}

#[distributed_lock(key = "job", ttl = "10m", on_conflict = "retry", wait = "10m", manager = locks)]
async fn waits(locks: &LockManager, section: &CriticalSection) -> Result<(), LockError> {
    body(section).await;
    Ok(())
}

/// The state that the worker passes to its jobs.
#[derive(Clone)]
struct JobState {
    locks: LockManager,
    section: CriticalSection,
    ran: Arc<AtomicUsize>,
}

#[distributed_lock(key = "job", ttl = "10m", on_conflict = "queue", retry_delay = "50ms", attempts = 1000, manager = &state.locks)]
async fn enqueues(#[state] state: &JobState, number: u32) -> Result<Outcome<()>, LockError> {
    body(&state.section).await;
    state.ran.fetch_add(1, Ordering::SeqCst);
    let _ = number;
    Ok(Outcome::Done(()))
}

async fn body(section: &CriticalSection) {
    let _entry = section.enter(0, &current().unwrap());
    tokio::task::yield_now().await;
}

#[tokio::test]
async fn non_waiting_calls_return_at_once_despite_many_waiters() {
    each_hand_off_setting(async |fixture, locks| {
        let guard = hold(fixture.another_manager()).await;
        let waiters: Vec<_> = (0..200).map(|_| start_waiter(request(&locks))).collect();
        until_processes_wait(fixture, 1).await;
        let section = CriticalSection::default();
        for locks in [&locks, fixture.manager()] {
            let error = soon("the refusal", fails(locks, &section)).await.unwrap_err();
            assert!(error.is_conflict(), "{error:?}");
            assert_eq!(soon("the refusal", skips(locks, &section)).await.unwrap(), None);
            let guard = soon("the refusal", locks.lock("job").try_acquire()).await;
            assert!(guard.unwrap().is_none());
            let now = locks.lock("job").wait(Duration::ZERO).acquire();
            assert!(soon("the refusal", now).await.unwrap_err().is_conflict());
        }
        assert!(section.entries().is_empty());
        drop((guard, waiters));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mixed_policies_run_one_body_at_a_time() {
    each_backend(async |fixture: Fixture| {
        for hand_off in [true, false] {
            let managers = [manager(&fixture, hand_off).await, manager(&fixture, hand_off).await];
            let section = CriticalSection::default();
            let mut tasks = tokio::task::JoinSet::new();
            for number in 0..24 {
                let (locks, section) = (managers[number % 2].clone(), section.clone());
                tasks.spawn(async move {
                    let mut ran = 0;
                    for _ in 0..10 {
                        match number % 3 {
                            0 => {
                                waits(&locks, &section).await.unwrap();
                                ran += 1;
                                continue;
                            }
                            1 => match fails(&locks, &section).await {
                                Ok(()) => ran += 1,
                                Err(error) => assert!(error.is_conflict(), "{error:?}"),
                            },
                            _ => ran += usize::from(skips(&locks, &section).await.unwrap().is_some()),
                        }
                        // Without a pause, the refused calls would starve the holders of CPU time.
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                    ran
                });
            }
            let mut ran = 0;
            while let Some(task) = within(TIMEOUT, "a task ends", tasks.join_next()).await {
                ran += task.unwrap();
            }
            assert_eq!(ran, section.entries().len(), "the calls misreport which bodies ran");
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_and_waiters_both_progress_without_overlap() {
    const CALLS: u32 = 15;
    each_hand_off_setting(async |fixture, locks| {
        let section = CriticalSection::default();
        let state = JobState {
            locks: locks.clone(),
            section: section.clone(),
            ran: Arc::default(),
        };
        let end = Arc::new(AtomicBool::new(false));
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..8 {
            let locks = [&locks, fixture.another_manager()][number % 2].clone();
            let (section, end) = (section.clone(), end.clone());
            tasks.spawn(async move {
                while !end.load(Ordering::SeqCst) {
                    waits(&locks, &section).await.unwrap();
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
            });
        }
        let stop = Arc::new(tokio::sync::Notify::new());
        let worker = {
            let (stop, worker) = (stop.clone(), locks.worker().state(state.clone()));
            spawn(async move { worker.run_until(async move { stop.notified().await }).await })
        };
        for number in 0..CALLS {
            let _outcome = soon("the call runs or is enqueued", enqueues(&state, number))
                .await
                .unwrap();
        }
        eventually("all bodies have run", 4 * TIMEOUT, async || {
            state.ran.load(Ordering::SeqCst) >= CALLS as usize
        })
        .await;
        end.store(true, Ordering::SeqCst);
        while let Some(task) = within(TIMEOUT, "a task ends", tasks.join_next()).await {
            task.unwrap();
        }
        stop.notify_one();
        within(TIMEOUT, "the worker ends", worker).await.unwrap().unwrap();
        let free = soon("the lock is free", locks.lock("job").ttl(LONG).acquire()).await;
        free.unwrap().release().await.unwrap();
    })
    .await;
}
