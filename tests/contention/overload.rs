//! A lock for which calls wait is not left unused, although they give up or want other keys too.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use lock_runtime::{LockManager, LockRequest, shield};
use lock_tests::{
    DropPoint, Fixture, TIMEOUT, Topology, drop_at, each_topology, eventually, poll_until, until_waited_for, within,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::support::{LONG, assert_acquire_in_order, hold, ms, request, start_waiter};

const PATIENCE: Duration = ms(1_000);
/// Only patient callers pile up this far. On a slow machine they would leave the design range.
const MAX_CALLS: usize = 500;

#[derive(Debug, Clone, Copy)]
enum Callers {
    Patient,
    Dropped,
    Shielded,
    Wait,
}

/// Begins a call with a body of 20 ms every `gap`, forever, and counts the bodies that end.
async fn arrive(callers: Callers, gap: Duration, request: impl Fn(usize) -> LockRequest, ends: &Arc<AtomicUsize>) {
    let (mut calls, mut ticks) = (JoinSet::new(), interval(gap));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for number in 0.. {
        ticks.tick().await;
        while calls.try_join_next().transpose().unwrap().is_some() {}
        if calls.len() >= MAX_CALLS {
            continue;
        }
        let ends = Arc::clone(ends);
        let wait = if let Callers::Wait = callers { PATIENCE } else { LONG };
        let call = request(number).wait(wait).run(async move {
            sleep(ms(20)).await;
            ends.fetch_add(1, Ordering::SeqCst);
        });
        calls.spawn(async move {
            match callers {
                Callers::Patient | Callers::Wait => drop(call.await),
                Callers::Dropped => drop(timeout(PATIENCE, call).await),
                Callers::Shielded => drop(timeout(PATIENCE, shield(call)).await),
            }
        });
    }
}

/// Waits until `ends` reaches `count`. Each step has its own deadline, because the rate depends on the machine.
async fn until_count(what: &str, ends: &AtomicUsize, count: usize) {
    for next in 1..=count {
        let has_grown = async || ends.load(Ordering::SeqCst) >= next;
        eventually(&format!("{what}: body {next}"), TIMEOUT, has_grown).await;
    }
}

/// Overloads a key for each kind of caller at the same time, so that a busy machine slows all alike.
async fn assert_served(fixture: &Fixture, request: impl Fn(&LockManager, String, usize) -> LockRequest) {
    let kinds = [Callers::Patient, Callers::Dropped, Callers::Shielded, Callers::Wait];
    let (ends, request) = (kinds.map(|_| Arc::default()), &request);
    let managers = [fixture.manager(), fixture.another_manager()];
    let load = kinds.iter().zip(&ends).map(|(callers, ends)| {
        let request = move |number: usize| request(managers[number % 2], format!("{callers:?}"), number);
        arrive(*callers, ms(8), request, ends)
    });
    poll_until(join_all(load), async {
        sleep(PATIENCE * 2).await;
        ends.iter().for_each(|ends| ends.store(0, Ordering::SeqCst));
        until_count(&format!("{} serves patient callers", fixture.name()), &ends[0], 90).await;
    })
    .await;
    let ends = ends.map(|ends| ends.load(Ordering::SeqCst));
    println!("{}: {kinds:?} have completed {ends:?} bodies", fixture.name());
    assert!(ends.iter().all(|count| *count * 3 >= ends[0]));
}

async fn on_each_server(test: impl AsyncFn(&Fixture)) {
    for topology in [Topology::Redis, Topology::Postgres] {
        test(&Fixture::remote(topology, ms(40)).await).await;
    }
}

#[tokio::test]
async fn overloaded_lock_serves_callers_that_give_up() {
    on_each_server(async |fixture| assert_served(fixture, |locks, key, _| locks.lock(key)).await).await;
}

#[tokio::test]
async fn overloaded_semaphore_serves_callers_that_give_up() {
    on_each_server(async |fixture| assert_served(fixture, |locks, key, _| locks.lock(key).permits(2)).await).await;
}

#[tokio::test]
async fn overloaded_key_serves_calls_for_several_keys() {
    let transfer = |locks: &LockManager, key, number| locks.lock_all([format!("{key}:{number}"), key]);
    on_each_server(async |fixture| assert_served(fixture, transfer).await).await;
}

#[tokio::test(start_paused = true)]
async fn overloaded_lock_in_memory_serves_callers_that_give_up() {
    assert_served(&Fixture::memory().await, |locks, key, _| locks.lock(key)).await;
}

#[tokio::test(start_paused = true)]
async fn new_calls_take_only_places_that_others_have_left() {
    let fixture = Fixture::memory().await;
    let (locks, holder) = (fixture.manager(), hold(fixture.another_manager()).await);
    let mut waiters = Vec::new();
    for _ in 0..3 {
        waiters.push(start_waiter(request(locks)));
        sleep(ms(10)).await;
    }
    drop(waiters.remove(1));
    sleep(ms(1)).await;
    waiters.insert(1, start_waiter(request(locks)));
    waiters.push(start_waiter(request(locks)));
    drop(holder);
    assert_acquire_in_order(waiters).await;
}

#[tokio::test(start_paused = true)]
async fn patient_call_waits_no_longer_among_callers_that_give_up() {
    let fixture = Fixture::memory().await;
    let (locks, ends) = (fixture.manager(), Arc::default());
    poll_until(arrive(Callers::Dropped, ms(5), |_| locks.lock("job"), &ends), async {
        sleep(PATIENCE * 2).await;
        for locks in [locks, fixture.another_manager()] {
            // At most 200 calls are waiting, for bodies of 20 ms.
            timeout(ms(4_500), request(locks).run(async {})).await.unwrap().unwrap();
        }
    })
    .await;
}

/// Uses the key forever, and counts the bodies.
async fn keep_busy(locks: &LockManager, key: &str, ends: &AtomicUsize) {
    loop {
        locks.lock(key).wait(LONG).run(sleep(ms(10))).await.unwrap();
        ends.fetch_add(1, Ordering::SeqCst);
    }
}

/// While `a` is held, calls for `a` and `b` keep coming. Nobody wants `c` together with another key.
async fn assert_free_key_stays_usable(fixture: Fixture, wait: Duration) {
    let managers = [fixture.manager(), fixture.another_manager()];
    let _holder = managers[0].lock("a").ttl(LONG).acquire().await.unwrap();
    let [b, c] = &[0, 0].map(AtomicUsize::new);
    let users = join_all(managers.map(|locks| join(keep_busy(locks, "b", b), keep_busy(locks, "c", c))));
    let both = async {
        loop {
            let error = managers[1].lock_all(["b", "a"]).wait(wait).acquire().await.unwrap_err();
            assert!(error.is_conflict(), "{error}");
        }
    };
    poll_until(join(users, both), until_count("`c` is used", c, 150)).await;
    let (b, c) = (b.load(Ordering::SeqCst), c.load(Ordering::SeqCst));
    assert!(
        b * 5 >= c * 4,
        "{} has served `b` {b} times and `c` {c} times",
        fixture.name()
    );
}

#[tokio::test]
async fn call_for_several_keys_leaves_free_key_usable() {
    let run =
        async |(topology, wait)| assert_free_key_stays_usable(Fixture::remote(topology, ms(10)).await, wait).await;
    let topologies = [Topology::Redis, Topology::Cluster, Topology::Postgres];
    join_all(topologies.map(|topology| join(run((topology, LONG)), run((topology, PATIENCE))))).await;
}

#[tokio::test(start_paused = true)]
async fn holder_uses_free_key_of_waiting_call_without_delay() {
    let fixture = Fixture::memory().await;
    let (locks, other) = (fixture.manager(), fixture.another_manager());
    let a = locks.lock("a").acquire().await.unwrap();
    let b = locks.lock("b").acquire().await.unwrap();
    let both = start_waiter(other.lock_all(["a", "b"]).wait(LONG));
    until_waited_for(locks, "a").await;
    drop(b);
    let began = Instant::now();
    for _ in 0..50 {
        locks.lock("b").wait(LONG).run(sleep(ms(100))).await.unwrap();
    }
    assert!(began.elapsed() < ms(6_000), "{:?}", began.elapsed());
    drop(a);
    drop(both.await.unwrap());
}

/// On a backend with wait queues a waiter polls every 500 ms, whatever its backoff. So the fastest of
/// a few tries must be well below that.
#[tokio::test]
async fn cancelled_rival_does_not_leave_lock_unused() {
    each_topology(ms(10), async |fixture| {
        let locks = fixture.manager();
        let rivals: [fn(&LockManager) -> LockRequest; 2] = [request, |locks| request(locks).wait(ms(0))];
        for (rival, point) in rivals
            .iter()
            .flat_map(|rival| DropPoint::all().take(5).map(move |point| (rival, point)))
        {
            eventually(&format!("the waiter is quick after {point:?}"), TIMEOUT, async || {
                let began = Instant::now();
                let rival = async { drop(drop_at(point, rival(locks).run(sleep(ms(5)))).await) };
                let ((), waiter) = within(TIMEOUT, "the waiter", join(rival, request(locks).acquire())).await;
                let took = began.elapsed();
                waiter.unwrap().release().await.unwrap();
                took < ms(400)
            })
            .await;
        }
    })
    .await;
}
