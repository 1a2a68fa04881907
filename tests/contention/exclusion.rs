//! Many tasks contend for one lock. They run one at a time, with increasing fencing tokens.

use futures_util::future::join_all;
use lock_runtime::{LockManager, current};
use lock_tests::{Backend, Fixture, TIMEOUT, each_backend, on_each_server, spawn, within};
use tokio::runtime::Builder;
use tokio::sync::Notify;
use tokio::task::yield_now;

use crate::support::{CriticalSection, each_hand_off_setting, manager, polling_request};

const TASKS: usize = 64;
const TURNS: usize = 5;

/// Depending on `number`, returns at once, yields, panics, or asks its caller to drop it.
async fn end(number: usize, drop_me: &Notify) {
    match number % 4 {
        0 => {}
        1 => yield_now().await,
        2 => panic!("this body panics because the test wants it to"),
        _ => {
            drop_me.notify_one();
            std::future::pending().await
        }
    }
}

/// Spreads [`TASKS`] tasks over the managers, and asserts that each holds the lock [`TURNS`] times.
async fn assert_all_tasks_take_turns(managers: &[LockManager]) {
    let section = CriticalSection::default();
    let tasks: Vec<_> = (0..TASKS)
        .map(|id| {
            let (locks, section) = (managers[id % managers.len()].clone(), section.clone());
            spawn(async move {
                for _ in 0..TURNS {
                    let body = async {
                        let _entry = section.enter(id, &current().unwrap());
                        yield_now().await;
                    };
                    polling_request(&locks).run(body).await.unwrap();
                }
            })
        })
        .collect();
    for task in tasks {
        within(TIMEOUT, "a task gets its turns", task).await.unwrap();
    }
    assert_eq!(section.counts(TASKS), [TURNS; TASKS]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_of_one_process_take_turns_without_overlap() {
    each_hand_off_setting(async |_, locks| assert_all_tasks_take_turns(&[locks]).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managers_with_and_without_hand_off_exclude_each_other() {
    each_backend(async |fixture: Fixture| {
        let mut managers = Vec::new();
        for number in 0..4 {
            managers.push(manager(&fixture, number % 2 == 0).await);
        }
        assert_all_tasks_take_turns(&managers).await;
    })
    .await;
}

#[on_each_server]
#[test]
fn tasks_on_two_runtimes_exclude_each_other(backend: Backend) {
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let server = backend.start();
    let locks = runtime().block_on(LockManager::connect(&server.url())).unwrap();
    let section = CriticalSection::default();
    std::thread::scope(|scope| {
        for half in 0..2 {
            let (locks, section) = (&locks, &section);
            scope.spawn(move || {
                runtime().block_on(async {
                    let calls = (0..32 * TURNS).map(|number| async move {
                        let body = async {
                            let _entry = section.enter(half * 32 + number % 32, &current().unwrap());
                            yield_now().await;
                        };
                        polling_request(locks).run(body).await.unwrap();
                    });
                    within(TIMEOUT, "all turns", join_all(calls)).await;
                });
            });
        }
    });
    assert_eq!(section.counts(TASKS), [TURNS; TASKS]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panicking_and_cancelled_bodies_never_overlap() {
    each_backend(async |fixture: Fixture| {
        let section = CriticalSection::default();
        let locks = manager(&fixture, true).await;
        let tasks: Vec<_> = (0..TASKS)
            .map(|id| {
                let (locks, section) = (locks.clone(), section.clone());
                spawn(async move {
                    let drop_me = Notify::new();
                    let body = async {
                        let _entry = section.enter(id, &current().unwrap());
                        end(id, &drop_me).await;
                    };
                    tokio::select! {
                        ran = polling_request(&locks).run(body) => ran.unwrap(),
                        () = drop_me.notified() => {}
                    }
                })
            })
            .collect();
        for (id, task) in tasks.into_iter().enumerate() {
            let ended = within(TIMEOUT, "a task ends", task).await;
            assert_eq!(ended.is_err(), id % 4 == 2, "{ended:?}");
        }
        assert_eq!(section.counts(TASKS), [1; TASKS]);
    })
    .await;
}
