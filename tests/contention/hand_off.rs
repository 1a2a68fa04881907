//! Hand-off inside a process: how often, for how long, to whom, and what happens if the lease is
//! lost.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use lock_runtime::{LockError, LockManager, LostReason, current, distributed_lock};
use lock_tests::{Backend, Fixture, SOON, Server, TIMEOUT, each_backend, eventually, on_each_server, spawn, within};

use crate::support::{
    CriticalSection, Entry, Waiter, assert_acquire_in_order, connect, hold, manager, ms, polling_request, request,
    soon, start_waiter, until_processes_wait, until_queued,
};

/// Returns the holder's owner token. [`Server::holder`] may take longer than a lease is handed off for.
async fn token(locks: &LockManager) -> String {
    locks.inspect("job").await.unwrap().unwrap().token().to_owned()
}

/// Runs `waiters` calls that each hold the lock for `body`. Returns, for each lease on the server,
/// how many calls used it.
async fn holds_per_lease(backend: Backend, hand_off: bool, waiters: usize, body: Duration) -> Vec<usize> {
    let fixture = &Fixture::of(backend).await;
    let locks = manager(fixture, hand_off).await;
    let guard = hold(fixture.another_manager()).await;
    let (section, tokens) = (&CriticalSection::default(), &Mutex::new(Vec::new()));
    let calls = (0..waiters).map(|id| {
        request(&locks).run(async move {
            let _entry = section.enter(id, &current().unwrap());
            let token = token(fixture.another_manager()).await;
            tokens.lock().unwrap().push(token);
            if !body.is_zero() {
                tokio::time::sleep(body).await;
            }
        })
    });
    let release = async {
        until_processes_wait(fixture, 1).await;
        guard.release().await
    };
    let all = futures_util::future::try_join(futures_util::future::try_join_all(calls), release);
    within(TIMEOUT * 2, "all calls run", all).await.unwrap();
    let tokens = tokens.lock().unwrap();
    let runs: Vec<_> = tokens.chunk_by(|one, next| one == next).map(<[String]>::len).collect();
    let distinct: HashSet<_> = tokens.iter().collect();
    assert_eq!(distinct.len(), runs.len(), "a token was reused");
    runs
}

#[on_each_server]
#[tokio::test]
async fn hand_off_passes_lease_to_at_most_64_calls(backend: Backend) {
    let runs = holds_per_lease(backend, true, 300, Duration::ZERO).await;
    assert!(runs.iter().all(|run| *run <= 64), "{runs:?}");
    // The bound is loose, because the number of hand-offs in 100 ms depends on the machine.
    assert!(runs.len() < 300, "no lease was handed off");
}

#[on_each_server]
#[tokio::test]
async fn lease_is_handed_off_for_at_most_100_ms(backend: Backend) {
    let runs = holds_per_lease(backend, true, 24, ms(30)).await;
    // The lease is handed off after 30, 60 and 90 ms, but not after 120 ms.
    assert!(runs.iter().all(|run| *run <= 4), "{runs:?}");
    assert!(runs.len() < 24, "no lease was handed off: {runs:?}");
}

#[on_each_server]
#[tokio::test]
async fn each_call_gets_new_token_when_hand_off_is_disabled(backend: Backend) {
    assert_eq!(holds_per_lease(backend, false, 50, Duration::ZERO).await, [1; 50]);
}

#[on_each_server]
#[tokio::test]
async fn hand_off_skips_call_that_started_after_grant(backend: Backend) {
    let server = backend.start();
    let fixture = Fixture::on(&*server).await;
    let locks = manager(&fixture, true).await;
    for _ in 0..5 {
        let guard = hold(&locks).await;
        let got = Instant::now();
        let before = server.holder("lock:job");
        // A call that starts within 1 ms of the grant is still eligible for a hand-off.
        eventually("a millisecond has passed", SOON, async || got.elapsed() > ms(1)).await;
        let waiter = start_waiter(request(&locks));
        guard.release().await.unwrap();
        let guard = soon("the waiter", waiter).await.unwrap();
        assert_ne!(
            server.holder("lock:job"),
            before,
            "the lease was handed off to a newcomer"
        );
        guard.release().await.unwrap();
    }
}

#[on_each_server]
#[tokio::test]
async fn new_call_does_not_get_cancelled_waiters_fencing_token(backend: Backend) {
    let server = backend.start();
    let fixture = Fixture::on(&*server).await;
    let (locks, other) = (manager(&fixture, true).await, fixture.another_manager());
    let guard = hold(other).await;
    let (first, mut leaving) = (
        start_waiter(polling_request(&locks)),
        Box::pin(polling_request(&locks).acquire()),
    );
    assert!(futures_util::poll!(&mut leaving).is_pending());
    until_queued(&*server, 1).await;
    guard.release().await.unwrap();
    let first = soon("the first waiter", first).await.unwrap();
    // Simulate a data loss after which another caller has the lock. All keys share one fencing
    // counter.
    server.add_foreign_holder("lock:job", ms(500));
    let fence = other.lock("later").acquire().await.unwrap().lease().fence();
    let newcomer = start_waiter(polling_request(&locks));
    drop((leaving, first));
    assert!(within(TIMEOUT, "the newcomer", newcomer).await.unwrap().lease().fence() > fence);
}

/// Returns the guard of a lease that was handed off three times, and the two waiters behind it.
async fn after_hand_offs(
    server: &dyn Server,
    locks: &LockManager,
    ttl: Duration,
) -> (lock_runtime::LockGuard, Vec<Waiter>) {
    let other = connect(server).await;
    let short_lease = || request(locks).ttl(ttl).renew_every(ttl / 20);
    let start = Instant::now();
    loop {
        assert!(start.elapsed() < TIMEOUT, "no lease is handed off three times");
        let guard = hold(&other).await;
        let mut waiters = std::collections::VecDeque::from([start_waiter(short_lease())]);
        until_queued(server, 1).await;
        waiters.extend((0..5).map(|_| start_waiter(short_lease())));
        // The grant reserves a fencing token for each call that the server knows of.
        let all_wait = async || other.inspect("job").await.unwrap().unwrap().waiters() == 6;
        eventually("all calls wait", TIMEOUT, all_wait).await;
        guard.release().await.unwrap();
        let mut guard = soon("the first", waiters.pop_front().unwrap()).await.unwrap();
        let first_token = token(&other).await;
        for _ in 0..3 {
            guard.release().await.unwrap();
            guard = soon("the next", waiters.pop_front().unwrap()).await.unwrap();
        }
        if token(&other).await == first_token {
            return (guard, waiters.into());
        }
        // The machine stalled and the lease was replaced, so try again.
        drop((guard, waiters));
        eventually("the lock is free", TIMEOUT, async || server.locks_in_use().is_empty()).await;
    }
}

#[on_each_server]
#[tokio::test]
async fn handed_off_lease_expires_on_time_when_server_dies(backend: Backend) {
    let ttl = Duration::from_secs(3);
    let mut server = backend.start();
    let locks = connect(&*server).await;
    let (guard, waiters) = after_hand_offs(&*server, &locks, ttl).await;
    server.kill();
    let killed = Instant::now();
    let lease = guard.lease().clone();
    let check = spawn(async move {
        tokio::time::sleep_until((killed + ttl).into()).await;
        assert!(!lease.is_held(), "the lease is held after its ttl of {ttl:?}");
    });
    let reason = within(ttl + SOON, "the loss", guard.lease().lost()).await;
    assert_eq!(reason, LostReason::Expired);
    check.await.unwrap();
    for call in waiters {
        let result = tokio::time::timeout(ms(10), call).await;
        assert!(!matches!(result, Ok(Ok(_))), "a waiter got the lock of a dead server");
    }
}

#[on_each_server]
#[tokio::test]
async fn lost_lease_is_not_handed_off_again(backend: Backend) {
    let server = backend.start();
    let locks = connect(&*server).await;
    let (guard, waiters) = after_hand_offs(&*server, &locks, Duration::from_secs(4)).await;
    let before = server.holder("lock:job");
    server.delete_lock("lock:job");
    // The next waiter may take the lock before the holder's renewal.
    let reason = soon("the loss", guard.lease().lost()).await;
    assert!(matches!(reason, LostReason::Missing | LostReason::Taken), "{reason}");
    let fence = guard.fence();
    assert!(guard.release().await.unwrap_err().is_lost());
    let section = CriticalSection::default();
    for call in waiters {
        let guard = soon("a waiter", call).await.unwrap();
        assert!(guard.fence() > fence);
        let _entry = section.enter(0, guard.lease());
        assert_ne!(Some(server.holder("lock:job").unwrap()), before);
    }
}

#[on_each_server]
#[tokio::test]
async fn handed_off_lease_is_renewed(backend: Backend) {
    let server = backend.start();
    let locks = connect(&*server).await;
    let ttl = ms(1500);
    let (guard, waiters) = after_hand_offs(&*server, &locks, ttl).await;
    let start = Instant::now();
    eventually("two ttls passed", ttl * 2 + SOON, async || {
        guard.lease().ensure_held().unwrap();
        start.elapsed() > ttl * 2
    })
    .await;
    guard.release().await.unwrap();
    assert_acquire_in_order(waiters).await;
}

/// Leaves the critical section only at the end of its slow `drop`.
struct SlowDrop(Option<Entry>);

impl SlowDrop {
    fn keep(&mut self, entry: Entry) {
        self.0 = Some(entry);
    }
}

impl Drop for SlowDrop {
    fn drop(&mut self) {
        std::thread::sleep(ms(2));
        drop(self.0.take());
    }
}

#[distributed_lock(key = "job", ttl = "10m", on_conflict = "retry", wait = "10m", manager = locks)]
async fn enter_until_drop(
    locks: &LockManager,
    id: usize,
    section: &CriticalSection,
    tokens: &Mutex<HashSet<String>>,
    mut slow: SlowDrop,
) -> Result<(), LockError> {
    let holder = locks.inspect("job").await?.expect("the lock is held");
    tokens.lock().unwrap().insert(holder.token().to_owned());
    slow.keep(section.enter(id, &current().unwrap()));
    match id % 3 {
        0 => {}
        1 => tokio::task::yield_now().await,
        _ => panic!("this body panics because the test wants it to"),
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hand_off_waits_until_parameters_are_dropped() {
    const WAITERS: usize = 30;
    each_backend(async |fixture: Fixture| {
        let locks = manager(&fixture, true).await;
        let guard = hold(fixture.another_manager()).await;
        let (section, tokens) = (CriticalSection::default(), Arc::<Mutex<HashSet<String>>>::default());
        let calls: Vec<_> = (0..WAITERS)
            .map(|id| {
                let (locks, section, tokens) = (locks.clone(), section.clone(), Arc::clone(&tokens));
                spawn(async move { enter_until_drop(&locks, id, &section, &tokens, SlowDrop(None)).await })
            })
            .collect();
        until_processes_wait(&fixture, 1).await;
        guard.release().await.unwrap();
        for (id, call) in calls.into_iter().enumerate() {
            let ended = within(TIMEOUT, "a call ends", call).await;
            match ended {
                Ok(ran) => ran.unwrap(),
                Err(panicked) => assert_eq!(id % 3, 2, "{panicked}"),
            }
        }
        assert_eq!(section.counts(WAITERS), [1; WAITERS]);
        let leases = tokens.lock().unwrap().len();
        assert!(
            fixture.name() == "memory" || leases < WAITERS,
            "no lease was handed off"
        );
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn last_holder_of_handed_off_lease_frees_lock(backend: Backend) {
    let server = backend.start();
    let locks = connect(&*server).await;
    let (guard, waiters) = after_hand_offs(&*server, &locks, Duration::from_secs(5)).await;
    drop(waiters);
    drop(guard);
    eventually("the lock is free", SOON, async || !server.is_held("lock:job")).await;
}
