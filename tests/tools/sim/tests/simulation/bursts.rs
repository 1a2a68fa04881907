//! How many round trips a burst of waiters needs, in simulated time and with the real scripts.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use lock_runtime::simulation::{Connecting, Network};
use lock_runtime::{LockManager, LockRequest};
use lock_tests::{at_rate, poll_until};
use tokio::time::{Instant, sleep, timeout};

use crate::remote::Remote;

const RTT: Duration = ms(40);
const LONG: Duration = ms(600_000);

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns warmed-up managers: their connections are open, and the server has cached the scripts.
async fn managers<const N: usize>(rtt: Duration) -> [LockManager; N] {
    fastrand::seed(7);
    let network = Arc::new(Remote::new("s1", rtt));
    let mut managers = Vec::new();
    for _ in 0..N {
        let builder = LockManager::builder().url("redis://s1").network(network.clone());
        let locks = builder.connect().await.unwrap();
        let request = || locks.lock("warm-up").wait(ms(10_000));
        let (first, second) = join(request().shared().run(sleep(rtt * 5)), request().run(sleep(rtt * 5))).await;
        first.and(second).unwrap();
        request()
            .fingerprint(())
            .run_once(ms(1), async { Ok::<_, ()>(()) })
            .await
            .unwrap()
            .unwrap();
        managers.push(locks);
    }
    managers.try_into().unwrap()
}

fn job(locks: &LockManager) -> LockRequest {
    locks.lock("job").wait(ms(3_000))
}

/// Returns the times at which the body began and ended.
async fn hold(request: LockRequest, time: Duration) -> (Instant, Instant) {
    let body = async {
        let began = Instant::now();
        sleep(time).await;
        (began, Instant::now())
    };
    request.run(body).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn readers_start_within_four_round_trips_after_writer() {
    let [readers, writers] = managers(RTT).await;
    for writers in [&writers, &readers] {
        let read = async |_| (Instant::now(), hold(job(&readers).shared(), ms(100)).await.0);
        let write = async {
            sleep(ms(1_000)).await;
            hold(job(writers), ms(500)).await
        };
        let (reads, (_, released)) = join(at_rate(50, 200, read), write).await;
        for (requested, began) in reads.into_iter().map(|read| read.output) {
            assert!(
                began <= requested.max(released) + RTT * 4,
                "{:?}",
                began - requested.max(released)
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn freed_permits_are_reused_within_four_round_trips() {
    let [locks] = managers(RTT).await;
    let mut holds = join_all((0..150).map(|_| hold(job(&locks).permits(30), ms(200)))).await;
    holds.sort();
    for ((_, ended), (began, _)) in holds.iter().zip(&holds[30..]) {
        assert!((*ended..=*ended + RTT * 4).contains(began), "{:?}", *began - *ended);
    }
}

#[tokio::test(start_paused = true)]
async fn alternating_writers_do_not_starve_readers() {
    let [readers, one, two] = managers(RTT).await;
    let ends = RefCell::new(Vec::new());
    let write = async |locks| {
        for _ in 0..10 {
            let (_, ended) = hold(job(locks), ms(100)).await;
            ends.borrow_mut().push(ended);
        }
    };
    let read = async {
        sleep(ms(500)).await;
        let requested = Instant::now();
        (
            requested,
            join_all((0..100).map(|_| hold(job(&readers).shared(), ms(10)))).await,
        )
    };
    let (_, (requested, reads)) = join(join(write(&one), write(&two)), read).await;
    let last = reads.into_iter().max().unwrap().0;
    let writes = ends
        .borrow()
        .iter()
        .filter(|ended| (requested..last).contains(ended))
        .count();
    assert!((1..=3).contains(&writes), "{writes}");
}

#[tokio::test(start_paused = true)]
async fn cached_result_reaches_waiters_within_four_round_trips() {
    let managers: [_; 2] = managers(RTT).await;
    let ended = Cell::new(None);
    let call = async |locks| {
        let body = async {
            sleep(ms(500)).await;
            assert_eq!(ended.replace(Some(Instant::now())), None);
            Ok::<_, ()>(7)
        };
        assert_eq!(
            job(locks).fingerprint(()).run_once(ms(60_000), body).await.unwrap(),
            Ok(7)
        );
    };
    join_all(managers.iter().cycle().take(100).map(call)).await;
    let after_body = ended.get().unwrap().elapsed();
    assert!(after_body <= RTT * 4, "{after_body:?}");
    let requested = Instant::now();
    call(&managers[0]).await;
    assert_eq!(requested.elapsed(), RTT);
}

#[tokio::test(start_paused = true)]
async fn permits_stay_in_use_while_most_waiters_time_out() {
    let [locks] = managers(RTT).await;
    let (started, call) = (Instant::now(), |_| {
        job(&locks).permits(5).wait(ms(400)).run(async { Instant::now() })
    });
    let calls = at_rate(500, 1_000, call).await;
    let began = calls.into_iter().filter_map(|call| call.output.ok());
    let in_last_second = began
        .filter(|began| (ms(1_000)..ms(2_000)).contains(&(*began - started)))
        .count();
    // Each of the 5 permits must be used at least once every four round trips (160 ms).
    assert!(in_last_second >= 5 * 1_000 / 160, "{in_last_second}");
}

#[tokio::test(start_paused = true)]
async fn thousand_waiters_all_succeed_in_every_mode() {
    let managers: [_; 2] = managers(RTT).await;
    let call = async |number: u32, mode: u32| {
        let locks = &managers[usize::from(number.is_multiple_of(10))];
        let request = job(locks).wait(ms(600_000));
        match mode {
            0 => request.run(sleep(ms(1))).await,
            1 => request.shared().run(sleep(ms(1))).await,
            2 => request.permits(5).run(sleep(ms(1))).await,
            3 => transfer(locks, number).run(sleep(ms(1))).await,
            _ => request
                .fingerprint(())
                .run_once(ms(1_000), async { Ok::<_, ()>(()) })
                .await
                .map(Result::unwrap),
        }
    };
    // The last burst mixes all modes. It is smaller, because its calls cannot share requests.
    for modes in [0..1, 1..2, 2..3, 3..4, 4..5, 0..5] {
        let calls = (0..if modes.len() == 1 { 1_000 } else { 200 }).zip(modes.clone().cycle());
        for outcome in join_all(calls.map(|(number, mode)| call(number, mode))).await {
            assert!(outcome.is_ok(), "{modes:?}: {outcome:?}");
        }
    }
}

fn transfer(locks: &LockManager, account: u32) -> LockRequest {
    let keys = [format!("account:{account}"), "job".to_owned()];
    locks.lock_all(keys).wait(ms(600_000))
}

#[tokio::test(start_paused = true)]
async fn calls_with_common_key_take_one_round_trip_each() {
    const CALLS: u32 = 100;
    let [locks, other] = managers(RTT).await;
    for body in [0, 5, 20, 39, 45, 60, 85, 120].map(ms) {
        let call = async |account| {
            sleep(RTT).await;
            hold(transfer(&locks, account), body).await
        };
        let ((_, released), holds) = join(hold(job(&other), ms(2_000)), join_all((0..CALLS).map(call))).await;
        let each = (holds.into_iter().max().unwrap().0 - released) / CALLS;
        // With a body over 100 ms, the next waiter's poll may be in flight at the release, which
        // costs another round trip.
        let most = if body < ms(100) { RTT * 5 / 4 } else { RTT * 2 };
        assert!(each <= body + most, "{each:?} with a body of {body:?}");
    }
}

/// A waiter that delays its request until the release is not in the server's queue, so another
/// process could overtake it.
#[tokio::test(start_paused = true)]
async fn later_process_rarely_overtakes_calls_with_common_key() {
    let [locks, other] = managers(RTT).await;
    let passes = Cell::new(0);
    let rival = async {
        sleep(RTT * 10).await;
        loop {
            hold(job(&other).wait(ms(60_000)), ms(15)).await;
            passes.set(passes.get() + 1);
        }
    };
    let burst = join_all((0..40).map(|account| hold(transfer(&locks, account), ms(15))));
    poll_until(rival, async { drop(burst.await) }).await;
    assert!(passes.get() <= 4, "{passes:?}");
}

#[tokio::test(start_paused = true)]
async fn common_key_keeps_throughput_while_waiters_time_out() {
    let ([locks], started) = (managers(RTT).await, Instant::now());
    let body = async || {
        sleep(ms(1)).await;
        started.elapsed()
    };
    let call = |account| transfer(&locks, account).wait(ms(500)).run(body());
    let calls = at_rate(1_000, 3_000, call).await;
    let began = calls.into_iter().filter_map(|call| call.output.ok());
    let in_two_seconds = began.filter(|at| (ms(1_000)..ms(3_000)).contains(at)).count();
    assert!(in_two_seconds >= 2_000 / 50, "{in_two_seconds}");
}

/// The oldest waiter of each process is always about to time out, and its abandoned position blocks
/// the other process's oldest waiter.
#[tokio::test(start_paused = true)]
async fn common_key_keeps_throughput_while_two_processes_time_out() {
    let managers: [_; 2] = managers(RTT).await;
    for per_second in [40, 200] {
        let (started, managers) = (Instant::now(), &managers);
        let call = |account: u32| {
            let request = transfer(&managers[account as usize % 2], account).wait(ms(2_000));
            request.run(async {
                sleep(ms(20)).await;
                started.elapsed()
            })
        };
        let calls = at_rate(per_second, per_second * 20, call).await;
        let ended = calls.into_iter().filter_map(|call| call.output.ok());
        let in_ten_seconds = ended.filter(|at| (ms(10_000)..ms(20_000)).contains(at)).count();
        // Each call may take 180 ms: 20 ms for the body, plus four round trips.
        assert!(
            in_ten_seconds >= 10_000 / 180,
            "{in_ten_seconds} at {per_second} a second"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn inspect_counts_all_waiters_for_common_key() {
    const CALLS: u32 = 1_100;
    let [locks, other] = managers(RTT).await;
    let _holder = job(&other).acquire().await.unwrap();
    let call = async |account| {
        // Let the first call go ahead, so that the manager already knows that the key is busy.
        sleep(RTT * 4 * u32::from(account > 0)).await;
        transfer(&locks, account).acquire().await
    };
    let inspect = async {
        sleep(ms(1_500)).await;
        let holder = other.inspect("job").await.unwrap().unwrap();
        assert_eq!(holder.waiters(), u64::from(CALLS));
    };
    poll_until(join_all((0..CALLS).map(call)), inspect).await;
}

#[tokio::test(start_paused = true)]
async fn calls_blocked_on_one_key_leave_their_other_key_usable() {
    const CALLS: u32 = 1_100;
    let [locks, other] = managers(RTT).await;
    let _stock = other.lock("stock").acquire().await.unwrap();
    let holder = job(&other).acquire().await.unwrap();
    let call = async |account| {
        // Start once the manager knows that `job` is busy. The calls then discover that `stock` is
        // busy only after `job` is released.
        sleep(RTT * 4).await;
        let keys = [format!("account:{account}"), "job".to_owned(), "stock".to_owned()];
        locks.lock_all(keys).wait(ms(600_000)).acquire().await
    };
    let release = async {
        sleep(RTT * 8).await;
        holder.release().await.unwrap();
    };
    let others = async {
        join(hold(transfer(&locks, 0), Duration::ZERO), release).await;
        let started = Instant::now();
        let (began, _) = hold(transfer(&locks, 0), Duration::ZERO).await;
        // Each call of the burst may go first at most once.
        assert!(began - started < RTT * 3 * CALLS, "{:?}", began - started);
    };
    poll_until(join_all((1..=CALLS).map(call)), others).await;
}

#[tokio::test(start_paused = true)]
async fn waiters_for_two_keys_do_not_block_the_free_key() {
    let [locks, other] = managers(RTT).await;
    let _stock = other.lock("stock").acquire().await.unwrap();
    let holder = job(&other).acquire().await.unwrap();
    let call = |_| locks.lock_all(["job", "stock"]).wait(ms(600_000)).acquire();
    let nested = async {
        sleep(RTT * 8).await;
        holder.release().await.unwrap();
        hold(job(&locks), Duration::ZERO).await;
    };
    poll_until(join_all((0..300).map(call)), nested).await;
}

/// Redlock servers, whose host names are their indices.
struct Group([Remote; 3]);

impl Network for Group {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a> {
        self.0[host.trim_start_matches('s').parse::<usize>().unwrap()].connect(host, port)
    }
}

/// Managers that share three Redlock servers.
async fn redlock_managers<const N: usize>() -> [LockManager; N] {
    fastrand::seed(7);
    let network = Arc::new(Group(["s0", "s1", "s2"].map(|name| Remote::new(name, RTT))));
    let connect = async |_| {
        let builder = LockManager::builder().redlock(["redis://s0", "redis://s1", "redis://s2"]);
        builder.network(network.clone()).connect().await.unwrap()
    };
    join_all((0..N).map(connect)).await.try_into().unwrap()
}

/// Redlock has no wait queue. Two calls could each get one key, release it, and wake each other
/// forever.
#[tokio::test(start_paused = true)]
async fn redlock_calls_for_same_keys_do_not_livelock() {
    let [one, two] = redlock_managers().await;
    let both = async |locks: &LockManager| locks.lock_all(["a", "b"]).wait(RTT * 20).run(async {}).await;
    for delay in (0..240).step_by(10).map(ms) {
        let guard = one.lock("b").wait(ms(60_000)).acquire().await.unwrap();
        let holder = async {
            sleep(delay).await;
            guard.release().await?;
            both(&one).await
        };
        let (first, second) = join(holder, both(&two)).await;
        assert!(first.is_ok() && second.is_ok(), "{delay:?}: {first:?}, {second:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn redlock_calls_for_overlapping_keys_do_not_livelock() {
    let managers: [_; 3] = redlock_managers().await;
    for key_sets in [
        ["a b", "b c", "a c"],
        ["a x y", "b x y", "c x y"],
        ["a x y", "b y z", "c x z"],
    ] {
        for delay in [0, 10, 30, 50].map(ms) {
            let call = async |((locks, keys), index): ((&LockManager, &str), u32)| {
                sleep(delay * index).await;
                locks.lock_all(keys.split(' ')).wait(RTT * 20).run(async {}).await
            };
            let results = join_all(managers.iter().zip(key_sets).zip(0..).map(call)).await;
            assert!(
                results.iter().all(Result::is_ok),
                "{key_sets:?}, {delay:?}: {results:?}"
            );
        }
    }
}

/// A call that is refused one key must not keep taking its later keys, which other calls need first.
#[tokio::test(start_paused = true)]
async fn chain_of_overlapping_redlock_calls_does_not_livelock() {
    let managers: [_; 4] = redlock_managers().await;
    for trial in 0..40 {
        let call = async |(locks, keys): (&LockManager, &str)| {
            sleep(RTT * fastrand::u32(..3) / 2).await;
            let keys = keys.chars().map(|key| format!("{trial}:{key}"));
            locks.lock_all(keys).wait(RTT * 40).run(async {}).await
        };
        let results = join_all(managers.iter().zip(["abcd", "bcd", "cd", "ad"]).map(call)).await;
        assert!(results.iter().all(Result::is_ok), "{trial}: {results:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn redlock_acquires_many_contended_keys_within_short_ttl() {
    let [locks, other] = redlock_managers().await;
    let holder = |(key, turn)| hold(other.lock(key).wait(ms(1_000)), RTT * 30 * turn);
    let holders = join_all(["b", "c", "d", "e"].into_iter().zip(1..).map(holder));
    let call = async {
        sleep(RTT * 10).await;
        let request = locks.lock_all(["a", "b", "c", "d", "e", "f"]).ttl(RTT * 6);
        hold(request.wait(RTT * 200), RTT * 10).await
    };
    let (holds, (began, _)) = join(holders, call).await;
    assert!(began - holds[3].1 <= RTT * 15, "{:?}", began - holds[3].1);
}

#[tokio::test(start_paused = true)]
async fn callers_that_give_up_within_one_round_trip_do_not_starve_patient_call() {
    let [locks, other] = managers(RTT).await;
    let hasty = at_rate(500, 5_000, |_| timeout(RTT / 2, job(&locks).run(async {})));
    poll_until(hasty, async {
        sleep(ms(500)).await;
        for locks in [&locks, &other] {
            timeout(ms(1_000), hold(job(locks), ms(1))).await.unwrap();
        }
    })
    .await;
}

/// Returns how many bodies end while calls begin at `rate`, if each is dropped after `patience`.
async fn served(managers: &[LockManager], rate: u32, body: Duration, patience: Duration) -> u32 {
    let (ends, key) = (Cell::new(0), format!("{patience:?}"));
    let call = |number: u32| {
        let request = managers[number as usize % managers.len()].lock(key.clone());
        timeout(
            patience,
            request.wait(LONG).run(async {
                sleep(body).await;
                ends.set(ends.get() + 1);
            }),
        )
    };
    poll_until(at_rate(rate, rate * 30, call), async {
        sleep(ms(10_000)).await;
        ends.set(0);
        sleep(ms(10_000)).await;
    })
    .await;
    ends.get()
}

async fn assert_third_is_served(managers: &[LockManager], rate: u32, body: Duration, patience: Duration) {
    let (patient, dropped) = (
        served(managers, rate, body, LONG).await,
        served(managers, rate, body, patience).await,
    );
    println!("{dropped} bodies, and {patient} for patient callers");
    assert!(dropped * 3 >= patient);
}

/// No call gives up while it waits, because the lock passes faster than calls arrive.
#[tokio::test(start_paused = true)]
async fn overloaded_lock_serves_callers_that_are_dropped_in_their_bodies() {
    assert_third_is_served(&managers::<1>(ms(2)).await, 10, ms(200), ms(2_000)).await;
    assert_third_is_served(&managers::<4>(ms(2)).await, 10, ms(200), ms(2_000)).await;
}
