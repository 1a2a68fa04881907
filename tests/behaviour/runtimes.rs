//! A manager works on any runtime, on several at once and without one, and leaks no resources.

use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Instant;

use futures_util::future::select;
use lock_runtime::jobs::Outcome;
use lock_runtime::{LockError, LockManager, LostReason, distributed_lock};
use lock_tests::common::{
    BELOW_DEFAULT_WAIT, LONG, current_lease, free_soon, held, ms, runtime, soon, threaded_runtime,
};
use lock_tests::{
    Fixture, RedisServer, SOON, TIMEOUT, each_backend, eventually, eventually_blocking, spawn, until_renewed,
};
use tokio::runtime::Builder;
use tokio::task::coop::{consume_budget, has_budget_remaining, unconstrained};

use crate::support::current_key;

#[test]
fn in_memory_manager_can_be_created_outside_runtime() {
    let locks = LockManager::in_memory();
    let key = runtime().block_on(async { locks.lock("job").run(async { current_key() }).await });
    assert_eq!(key.unwrap(), "job");
    let again = threaded_runtime().block_on(async { soon("again", locks.lock("job").run(async { 1 })).await });
    assert_eq!(again.unwrap(), 1);
}

/// Runs a future without any runtime.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let (mut future, mut context) = (pin!(future), Context::from_waker(&waker));
    let begun = Instant::now();
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return output;
        }
        assert!(begun.elapsed() < TIMEOUT, "the future does not end");
        std::thread::park_timeout(BELOW_DEFAULT_WAIT);
    }
}

/// Exercises everything that needs a timer or a connection: waiting, renewal, expiry and release.
async fn exercise_all_features(locks: LockManager, others: LockManager) {
    #[distributed_lock(key = "job", ttl = "20s", renew = "50ms", on_conflict = "retry", manager = locks)]
    async fn renewed(locks: &LockManager) -> Result<bool, LockError> {
        let (lease, begun) = (current_lease(), Instant::now());
        let first = lease.remaining();
        // This loop spins, because the runtime may have no timer.
        while lease.remaining() <= first - ms(1) || begun.elapsed() < ms(5) {
            assert!(begun.elapsed() < BELOW_DEFAULT_WAIT, "no renewal");
            std::thread::yield_now();
        }
        Ok(lease.is_held())
    }
    #[distributed_lock(key = "job", ttl = "1s", renew = false, manager = locks)]
    async fn expires(locks: &LockManager) -> Result<(), LockError> {
        std::future::pending().await
    }
    let holder = others.lock("job").ttl(ms(1000)).never_renew().acquire().await.unwrap();
    assert!(renewed(&locks).await.unwrap());
    drop(holder);
    let error = expires(&locks).await.unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::Expired));
    let refused = async {
        let _held = others.lock("other job").acquire().await.unwrap();
        locks.lock("other job").wait(ms(100)).acquire().await.map(|_| ())
    };
    assert!(refused.await.unwrap_err().is_conflict());
    let guard = locks.lock("job").wait(BELOW_DEFAULT_WAIT).acquire().await.unwrap();
    drop(guard);
    let request = locks.lock("job").wait(BELOW_DEFAULT_WAIT);
    request.acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn locks_work_on_runtime_without_timers_or_io() {
    each_backend(async |fixture| {
        let (locks, others) = (fixture.manager().clone(), fixture.another_manager().clone());
        let bare = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(exercise_all_features(locks, others));
        };
        tokio::task::spawn_blocking(bare).await.unwrap();
        free_soon(fixture.manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn locks_work_without_tokio_runtime() {
    each_backend(async |fixture| {
        let (locks, others) = (fixture.manager().clone(), fixture.another_manager().clone());
        let thread = std::thread::spawn(move || block_on(exercise_all_features(locks, others)));
        let ended = tokio::task::spawn_blocking(move || thread.join()).await.unwrap();
        assert!(ended.is_ok(), "it works without a runtime");
        free_soon(fixture.manager(), "job").await;
    })
    .await;
}

/// Makes calls under every policy, each on an executor that is independent of tokio.
fn calls_in_one_poll(locks: &LockManager) {
    #[distributed_lock(key = "job:<id>", manager = locks)]
    async fn fails(locks: &LockManager, id: u64) -> Result<(), LockError> {
        Ok(())
    }
    #[distributed_lock(key = "job:<id>", on_conflict = "retry", manager = locks)]
    async fn retries(locks: &LockManager, id: u64) -> Result<(), LockError> {
        Ok(())
    }
    #[distributed_lock(key = "job:<id>", on_conflict = "skip", manager = locks)]
    async fn skips(locks: &LockManager, id: u64) -> Result<Option<u64>, LockError> {
        Ok(Some(id))
    }
    #[distributed_lock(key = "job:<id>", on_conflict = "queue", manager = locks)]
    async fn queues(#[state] locks: &LockManager, id: u64) -> Result<Outcome<u64>, LockError> {
        Ok(Outcome::Done(id))
    }
    block_on(fails(locks, 0)).unwrap();
    block_on(retries(locks, 0)).unwrap();
    assert_eq!(block_on(skips(locks, 0)).unwrap(), Some(0));
    assert!(matches!(block_on(queues(locks, 0)), Ok(Outcome::Done(_))));
    let once = locks
        .lock("once")
        .fingerprint(())
        .run_once(LONG, async { Ok::<_, ()>(7) });
    assert_eq!(block_on(once).unwrap(), Ok(7));
    assert!(block_on(locks.forget("once")).unwrap());

    let held = block_on(locks.lock("job:1").acquire()).unwrap();
    assert!(block_on(locks.inspect("job:1")).unwrap().is_some());
    assert!(block_on(locks.lock("job:1").try_acquire()).unwrap().is_none());
    assert!(matches!(block_on(queues(locks, 1)), Ok(Outcome::Queued(_))));
    block_on(held.extend()).unwrap();
    block_on(held.release()).unwrap();

    let leadership = locks.election("leader").campaign().unwrap();
    while !leadership.is_leader() {
        block_on(leadership.changed());
    }
    block_on(leadership.resign());
    let (ran, mut runs) = tokio::sync::mpsc::unbounded_channel();
    let schedule = locks.schedule("report").every(LONG, |_| async { ran.send(()) });
    block_on(select(pin!(schedule), pin!(unconstrained(runs.recv()))));
    block_on(locks.shutdown(TIMEOUT));
}

#[test]
fn foreign_executor_inside_tokio_task_needs_no_budget() {
    for make in [runtime, threaded_runtime] {
        make().block_on(each_backend(async |fixture| {
            let locks = fixture.manager().clone();
            // All calls run in one poll of this task, so tokio never refills its cooperative budget.
            let calls = async move {
                while has_budget_remaining() {
                    consume_budget().await;
                }
                calls_in_one_poll(&locks);
            };
            spawn(calls).await.unwrap();
        }));
    }
}

#[test]
fn dropped_managers_leave_no_threads() {
    fn threads() -> usize {
        lock_tests::platform::threads(std::process::id())
    }
    const TEST: &str = "runtimes::dropped_managers_leave_no_threads";
    crate::manager::in_its_own_process(TEST, async || {
        each_backend(async |fixture| {
            fixture.manager().lock("warm").run(async {}).await.unwrap();
            let before = threads();
            for number in 0..30 {
                let locks = fixture.builder().connect().await.unwrap();
                locks.lock(format!("job:{number}")).run(async {}).await.unwrap();
                drop(locks.lock(format!("job:{number}")).acquire().await.unwrap());
            }
            let few = || threads() <= before + 2;
            eventually_blocking("the threads are gone", BELOW_DEFAULT_WAIT, few);
            assert!(!held(fixture.manager(), "job:7").await);
        })
        .await;
    });
}

/// Connects a manager on a runtime that is dropped at once.
fn connected(server: &RedisServer) -> LockManager {
    runtime().block_on(LockManager::connect(&server.url())).unwrap()
}

#[test]
fn manager_works_across_successive_runtimes() {
    let server = RedisServer::start();
    let manager = connected(&server);
    for _ in 0..100 {
        runtime().block_on(manager.lock("job").run(async {})).unwrap();
    }
}

#[test]
fn waiter_acquires_lock_released_on_another_runtime() {
    let server = RedisServer::start();
    let manager = connected(&server);
    let guard = runtime().block_on(manager.lock("job").ttl(LONG).acquire()).unwrap();
    let (started, waits) = mpsc::channel();
    let waiter = std::thread::spawn(move || {
        runtime().block_on(async {
            started.send(()).unwrap();
            manager.lock("job").ttl(LONG).wait(LONG).acquire().await.map(drop)
        })
    });
    waits.recv().unwrap();
    runtime().block_on(guard.release()).unwrap();
    eventually_blocking("the waiter got the lock", TIMEOUT, || waiter.is_finished());
    waiter.join().unwrap().unwrap();
}

#[test]
fn paused_caller_clock_does_not_shorten_shutdown_grace_period() {
    let server = RedisServer::start();
    let manager = connected(&server);
    let guard = runtime().block_on(manager.lock("job").acquire()).unwrap();
    let shutting_down = manager.clone();
    let shutdown = std::thread::spawn(move || {
        // A paused clock jumps to its next timer whenever its runtime is idle.
        let paused = Builder::new_current_thread().enable_all().start_paused(true).build();
        paused.unwrap().block_on(shutting_down.shutdown(LONG));
    });
    let closed = || {
        let another = runtime().block_on(manager.lock("another").try_acquire());
        matches!(another, Err(LockError::ShutDown { .. }))
    };
    eventually_blocking("the shutdown has begun", SOON, closed);
    assert!(!shutdown.is_finished());
    runtime().block_on(guard.release()).unwrap();
    shutdown.join().unwrap();
}

async fn tasks_left_by(work: impl Future<Output = ()>) -> usize {
    let handle = tokio::runtime::Handle::current();
    let before = handle.metrics().num_alive_tasks();
    work.await;
    handle.metrics().num_alive_tasks() - before
}

#[tokio::test]
async fn call_leaves_no_task_on_caller_runtime() {
    let fixture = Fixture::redis().await;
    let manager = fixture.manager();
    assert_eq!(
        tasks_left_by(async { manager.lock("job").run(async {}).await.unwrap() }).await,
        0
    );
}

#[tokio::test]
async fn dropped_managers_close_their_connections() {
    let server = RedisServer::start();
    for _ in 0..20 {
        let manager = LockManager::connect(&server.url()).await.unwrap();
        for _ in 0..2 {
            manager.lock("job").run(async {}).await.unwrap();
        }
    }
    let ours = || server.cli(&["CLIENT", "LIST"]).matches("user=default").count();
    // Wait asynchronously, because tasks on this runtime close some of the connections.
    eventually("nobody is connected", TIMEOUT, async || ours() == 0).await;
}

#[tokio::test]
async fn finished_calls_do_not_accumulate_connections() {
    let server = RedisServer::start();
    let manager = LockManager::connect(server.url()).await.unwrap();
    let ours = || server.cli(&["CLIENT", "LIST"]).matches("user=default").count();
    manager.lock("job").run(async {}).await.unwrap();
    let before = ours();
    for number in 0..100 {
        manager.lock(format!("job:{number}")).run(async {}).await.unwrap();
    }
    // A runtime that makes repeated calls gets one connection of its own.
    assert!(ours() <= before + 1, "{} connections, before {before}", ours());
}

#[tokio::test]
async fn concurrent_runtimes_exclude_each_other() {
    each_backend(async |fixture| {
        let counter = AtomicU32::new(0);
        let increment = async || {
            let before = counter.load(Ordering::SeqCst);
            tokio::time::sleep(ms(1)).await;
            counter.store(before + 1, Ordering::SeqCst);
        };
        let locks = fixture.manager();
        let calls = async || {
            for _ in 0..15 {
                locks.lock("job").wait(TIMEOUT * 2).run(increment()).await.unwrap();
            }
        };
        std::thread::scope(|scope| {
            for start in [runtime, threaded_runtime, runtime, runtime] {
                scope.spawn(move || start().block_on(calls()));
            }
        });
        assert_eq!(counter.into_inner(), 60);
    })
    .await;
}

#[tokio::test]
async fn manager_and_guard_outlive_runtimes_that_created_them() {
    each_backend(async |fixture| {
        let builder = fixture.builder();
        let acquire = move || {
            let locks = runtime().block_on(builder.connect()).unwrap();
            runtime()
                .block_on(locks.lock("job").renew_every(ms(100)).acquire())
                .unwrap()
        };
        let guard = tokio::task::spawn_blocking(acquire).await.unwrap();
        until_renewed(guard.lease()).await;
        guard.release().await.unwrap();
    })
    .await;
}
