//! A lock is released however and wherever its body ends or its guard is dropped.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use lock_runtime::{LockError, LockGuard, LockManager, distributed_lock};
use lock_tests::common::{
    BELOW_DEFAULT_WAIT, Gate, LONG, can_acquire, free_soon, held, ms, runtime, soon, threaded_runtime,
};
use lock_tests::server::until_gone;
use lock_tests::{Fixture, RedisServer, SOON, each_backend, eventually, spawn, until_renewed};
use tokio::runtime::Runtime;

/// The ttl outlasts every deadline of these tests, so only a release frees the lock.
#[distributed_lock(key = "job", ttl = "90s", manager = locks)]
async fn job(locks: LockManager, gate: Gate) -> Result<u8, LockError> {
    gate.pass().await;
    Ok(5)
}

#[tokio::test]
async fn lock_is_free_when_annotated_call_returns() {
    #[distributed_lock(key = "job", manager = locks)]
    async fn short(locks: &LockManager) -> Result<(), LockError> {
        Ok(())
    }
    each_backend(async |fixture| {
        for _ in 0..10 {
            short(fixture.manager()).await.unwrap();
            short(fixture.another_manager()).await.unwrap();
        }
        assert!(!held(fixture.manager(), "job").await);
    })
    .await;
}

#[tokio::test]
async fn lock_is_free_when_run_returns() {
    each_backend(async |fixture| {
        for _ in 0..10 {
            fixture.manager().lock("job").run(async {}).await.unwrap();
            assert!(can_acquire(fixture.manager(), "job").await);
        }
    })
    .await;
}

#[tokio::test]
async fn body_aborted_in_local_set_frees_lock() {
    each_backend(async |fixture| {
        let gate = Gate::default();
        let set = tokio::task::LocalSet::new();
        set.run_until(async {
            let call = tokio::task::spawn_local(job(fixture.manager().clone(), gate.clone()));
            gate.entered().await;
            call.abort();
            free_soon(fixture.another_manager(), "job").await;
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn body_dropped_after_its_runtime_frees_lock() {
    each_backend(async |fixture| {
        let (locks, gate) = (fixture.manager().clone(), Gate::default());
        tokio::task::spawn_blocking(move || {
            let runtime = runtime();
            let mut call = Box::pin(job(locks, gate.clone()));
            runtime.block_on(async {
                tokio::select! {
                    _ = call.as_mut() => unreachable!("the gate is closed"),
                    () = gate.entered() => {}
                }
            });
            drop(runtime);
            drop(call);
        })
        .await
        .unwrap();
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn release_does_not_delete_foreign_token() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let gate = Gate::default();
    let call = spawn(job(fixture.manager().clone(), gate.clone()));
    gate.entered().await;
    server.cli(&["SET", "lock:job", "somebody-else", "PX", "60000"]);
    gate.open();
    // The first renewal is due after 30 s, so only the release sees the foreign token.
    let _ = soon("the call returns", call).await.unwrap();
    assert_eq!(server.get("lock:job").unwrap(), "somebody-else");
}

#[tokio::test]
async fn renewal_stops_after_guard_is_dropped() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let lock = fixture.manager().lock("job").ttl(ms(20_000)).renew_every(ms(100));
    let guard = lock.acquire().await.unwrap();
    let value = server.get("lock:job").unwrap();
    drop(guard);
    free_soon(fixture.another_manager(), "job").await;
    // Restores the old token with a short ttl. A stray renewal would raise it to 20 s.
    server.cli(&["SET", "lock:job", &value, "PX", "1000"]);
    let begun = Instant::now();
    while let Some(ttl) = server.ttl("lock:job") {
        assert!(ttl <= ms(1000), "somebody renewed it to {ttl:?}");
        assert!(begun.elapsed() < BELOW_DEFAULT_WAIT, "it is still there");
        tokio::time::sleep(ms(20)).await;
    }
}

/// Cancels one body and lets another one panic. The lock must be free after each.
async fn cancel_and_panic(fixture: Fixture) {
    #[distributed_lock(key = "job", ttl = "90s", manager = locks)]
    async fn panics(locks: LockManager, gate: Gate) -> Result<u8, LockError> {
        gate.pass().await;
        panic!("this body panics on purpose")
    }
    for drops in [true, false] {
        let gate = Gate::default();
        let call = spawn(panics(fixture.manager().clone(), gate.clone()));
        gate.entered().await;
        if drops {
            call.abort()
        } else {
            gate.open()
        }
        assert_eq!(call.await.unwrap_err().is_cancelled(), drops);
        free_soon(fixture.another_manager(), "job").await;
    }
}

#[tokio::test]
async fn cancelled_or_panicking_body_frees_lock_before_ttl() {
    each_backend(cancel_and_panic).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_body_and_panic_each_keep_lock_for_a_moment() {
    let start = tokio::time::Instant::now();
    cancel_and_panic(Fixture::memory().await).await;
    let elapsed = start.elapsed();
    assert!((ms(200)..=ms(240)).contains(&elapsed), "after {elapsed:?}");
}

/// The second request races with the cleanup of the first, on the background thread.
#[tokio::test]
async fn cancelled_request_does_not_refuse_next_call() {
    each_backend(async |fixture| {
        for round in 0..300 {
            let call = || fixture.manager().lock(format!("job:{round}")).try_acquire();
            drop(call().now_or_never());
            assert!(call().await.unwrap().is_some(), "round {round}");
        }
    })
    .await;
}

/// Acquires a guard whose ttl outlasts every deadline of these tests.
async fn guard(locks: &LockManager) -> LockGuard {
    locks.lock("job").ttl(Duration::from_secs(90)).acquire().await.unwrap()
}

#[tokio::test]
async fn dropped_guard_ends_lease_and_frees_lock() {
    each_backend(async |fixture| {
        let guard = guard(fixture.manager()).await;
        let lease = guard.lease().clone();
        drop(guard);
        assert!(!lease.is_held());
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn guard_dropped_by_panic_frees_lock() {
    each_backend(async |fixture| {
        let locks = fixture.manager().clone();
        let task = spawn(async move {
            let _guard = guard(&locks).await;
            panic!("this task panics on purpose");
        });
        assert!(task.await.unwrap_err().is_panic());
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn guard_dropped_on_plain_thread_frees_lock() {
    each_backend(async |fixture| {
        let guard = guard(fixture.manager()).await;
        std::thread::spawn(move || drop(guard)).join().unwrap();
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn guard_dropped_after_its_runtime_frees_lock() {
    each_backend(async |fixture| {
        for make in [runtime, threaded_runtime] {
            let locks = fixture.manager().clone();
            let run = move || {
                let runtime = make();
                let guard = runtime.block_on(guard(&locks));
                drop(runtime);
                guard
            };
            let guard = tokio::task::spawn_blocking(run).await.unwrap();
            assert!(held(fixture.another_manager(), "job").await, "the guard still lives");
            drop(guard);
            free_soon(fixture.another_manager(), "job").await;
        }
    })
    .await;
}

#[tokio::test]
async fn guard_dropped_just_before_its_runtime_frees_lock() {
    each_backend(async |fixture| {
        let locks = fixture.manager().clone();
        let run = move || {
            runtime().block_on(async {
                let _guard = guard(&locks).await;
            });
        };
        tokio::task::spawn_blocking(run).await.unwrap();
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn guard_can_be_released_after_manager_is_dropped() {
    each_backend(async |fixture| {
        let locks = fixture.builder().connect().await.unwrap();
        let guard = guard(&locks).await;
        drop(locks);
        assert!(guard.lease().is_held());
        guard.release().await.unwrap();
        assert!(!held(fixture.manager(), "job").await);
    })
    .await;
}

#[tokio::test]
async fn guard_dropped_after_its_manager_frees_lock() {
    each_backend(async |fixture| {
        let locks = fixture.builder().connect().await.unwrap();
        let guard = guard(&locks).await;
        drop(locks);
        drop(guard);
        free_soon(fixture.manager(), "job").await;
    })
    .await;
}

#[tokio::test]
async fn dropped_guard_never_blocks_next_call_of_its_manager() {
    each_backend(async |fixture| {
        let job = || fixture.manager().lock("job");
        for number in 0..50 {
            let request = match number % 5 {
                0 => job().shared(),
                1 => job().permits(2),
                2 => fixture.manager().lock_all(["job", "other"]),
                _ => job(),
            };
            assert!(request.try_acquire().await.unwrap().is_some(), "call {number}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn dropped_guard_frees_memory_lock_synchronously() {
    let fixture = Fixture::memory().await;
    for locks in [fixture.manager(), fixture.another_manager()].repeat(100) {
        assert!(locks.lock("job").try_acquire().await.unwrap().is_some());
    }
}

#[distributed_lock(key = "job", ttl = "10m", manager = locks)]
async fn panics(locks: &LockManager, at_once: bool) -> Result<(), LockError> {
    if !at_once {
        tokio::task::yield_now().await;
    }
    panic!("the body of the test panics on purpose");
}

#[tokio::test]
async fn body_panicking_before_first_await_frees_lock() {
    each_backend(async |fixture| {
        let manager = fixture.manager().clone();
        let error = spawn(async move { panics(&manager, true).await }).await.unwrap_err();
        assert!(error.is_panic());
        free_soon(fixture.another_manager(), "job").await;
    })
    .await;
}

#[test]
fn panic_out_of_block_on_frees_lock() {
    let server = RedisServer::start();
    let runtime = runtime();
    let manager = runtime.block_on(LockManager::connect(&server.url())).unwrap();
    let call = AssertUnwindSafe(|| runtime.block_on(panics(&manager, false)));
    catch_unwind(call).unwrap_err();
    until_gone(&server, "lock:job", SOON);
}

#[test]
fn guard_dropped_on_idle_runtime_frees_lock() {
    let server = RedisServer::start();
    let runtime = runtime();
    let manager = runtime.block_on(LockManager::connect(&server.url())).unwrap();
    // Nothing is ever polled again on this runtime.
    runtime.block_on(async {
        let _guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    });
    until_gone(&server, "lock:job", SOON);
}

#[tokio::test]
async fn guard_is_renewed_after_manager_is_dropped() {
    let server = RedisServer::start();
    let manager = LockManager::connect(&server.url()).await.unwrap();
    let request = manager.lock("job").ttl(Duration::from_secs(20)).renew_every(ms(200));
    let guard = request.acquire().await.unwrap();
    drop(manager);
    until_renewed(guard.lease()).await;
    drop(guard);
    eventually("the lock is free", SOON, async || !server.exists("lock:job")).await;
}

#[tokio::test]
async fn release_completes_when_manager_is_dropped_right_after_guard() {
    let server = RedisServer::start();
    let manager = LockManager::connect(&server.url()).await.unwrap();
    let guard = manager.lock("job").ttl(LONG).acquire().await.unwrap();
    drop(guard);
    drop(manager);
    eventually("the lock is free", SOON, async || !server.exists("lock:job")).await;
}

#[tokio::test]
async fn many_guards_dropped_together_free_their_locks() {
    let server = RedisServer::start();
    let manager = LockManager::connect(&server.url()).await.unwrap();
    let mut guards = Vec::new();
    for number in 0..300 {
        guards.push(manager.lock(format!("job:{number}")).ttl(LONG).acquire().await.unwrap());
    }
    drop(guards);
    eventually("all are free", SOON, async || {
        server.cli(&["KEYS", "lock:job*"]).is_empty()
    })
    .await;
}

#[tokio::test]
async fn renewal_stops_after_body_ends() {
    let fixture = Fixture::redis().await;
    let (server, manager) = (fixture.server().unwrap(), fixture.manager());
    let request = manager.lock("job").ttl(Duration::from_secs(20)).renew_every(ms(100));
    request.run(async {}).await.unwrap();
    let calls = || server.cli(&["INFO", "commandstats"]);
    let pexpires = || {
        calls()
            .lines()
            .find(|line| line.starts_with("cmdstat_pexpire:"))
            .map(str::to_owned)
    };
    let before = pexpires();
    // Ten renewals would be due in this time.
    tokio::time::sleep(ms(1_000)).await;
    assert_eq!(pexpires(), before);
}

#[tokio::test]
async fn runtime_shutdown_frees_lock_of_running_body() {
    type Case = (fn() -> Runtime, fn(Runtime));
    let cases: [Case; 3] = [
        (runtime, drop),
        (threaded_runtime, drop),
        (threaded_runtime, Runtime::shutdown_background),
    ];
    each_backend(async |fixture| {
        for (start, stop) in cases {
            let (locks, gate) = (fixture.manager().clone(), Gate::default());
            let run = move || {
                let runtime = start();
                runtime.spawn(job(locks, gate.clone()));
                runtime.block_on(gate.entered());
                stop(runtime);
            };
            tokio::task::spawn_blocking(run).await.unwrap();
            free_soon(fixture.another_manager(), "job").await;
        }
    })
    .await;
}
