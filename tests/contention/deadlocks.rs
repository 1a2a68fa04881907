//! A deadlock of two nested calls ends, and nothing else is taken for one.

use std::time::Duration;

use futures_util::future::join_all;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{Count, LONG, ms};
use lock_tests::nested::ordered_call;
use lock_tests::process::{self, Piped};
use lock_tests::traces::Traces;
use lock_tests::{Fixture, TIMEOUT, Topology, each_backend, spawn, within};
use tokio::sync::Barrier;
use tokio::time::{Instant, sleep, timeout};

const FORWARD: [&str; 2] = ["order:7", "stock:3"];
const BACKWARD: [&str; 2] = ["stock:3", "order:7"];

#[distributed_lock(key = keys[0], on_conflict = "retry", manager = locks)]
async fn outer(locks: &LockManager, keys: [&str; 2], work: impl Future) -> Result<(), LockError> {
    work.await;
    inner(locks, keys[1]).await
}

#[distributed_lock(key = key, on_conflict = "retry", manager = locks)]
async fn inner(locks: &LockManager, key: &str) -> Result<(), LockError> {
    Ok(())
}

#[track_caller]
fn assert_one_deadlock(results: impl IntoIterator<Item = Result<(), LockError>>) {
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    let [error] = &errors[..] else { panic!("{errors:?}") };
    assert!(error.is_deadlock() && error.is_conflict(), "{error}");
    assert!(FORWARD.iter().all(|key| error.to_string().contains(key)), "{error}");
}

async fn patient_manager(fixture: &Fixture) -> LockManager {
    fixture.builder().default_wait(ms(60_000)).connect().await.unwrap()
}

async fn deadlock(fixture: Fixture) {
    let (one, two) = (patient_manager(&fixture).await, patient_manager(&fixture).await);
    let barrier = Barrier::new(2);
    let calls = [
        outer(&one, FORWARD, barrier.wait()),
        outer(&two, BACKWARD, barrier.wait()),
    ];
    assert_one_deadlock(within(TIMEOUT, "the deadlock ends", join_all(calls)).await);
}

#[tokio::test]
async fn one_of_two_deadlocked_calls_fails() {
    each_backend(deadlock).await;
}

#[tokio::test]
async fn deadlock_ends_on_servers_however_late_it_closes() {
    let closes_after = async |fixture: &Fixture, delay: u64| {
        let builder = || fixture.builder().namespace(format!("{delay}:")).default_wait(LONG);
        let (one, two) = (builder().connect().await.unwrap(), builder().connect().await.unwrap());
        let barrier = Barrier::new(2);
        let work = async |delay| {
            barrier.wait().await;
            sleep(ms(delay)).await;
        };
        let calls = [outer(&one, FORWARD, work(0)), outer(&two, BACKWARD, work(delay))];
        assert_one_deadlock(within(TIMEOUT, fixture.name(), join_all(calls)).await);
    };
    let fixtures = [
        Fixture::redis().await,
        Fixture::postgres().await,
        Fixture::pgbouncer().await,
    ];
    // After the longer delay, the record of the first wait has expired.
    let cases = |fixture| [1_000, 12_000].map(|delay| closes_after(fixture, delay));
    join_all(fixtures.iter().flat_map(cases)).await;
}

#[tokio::test]
async fn deadlock_ends_on_distant_cluster() {
    deadlock(Fixture::remote(Topology::Cluster, ms(80)).await).await;
}

#[tokio::test(start_paused = true)]
async fn deadlock_ends_within_three_seconds_however_late_it_closes() {
    for delay in (0..2_000).step_by(50).chain([40_000]).map(ms) {
        let fixture = Fixture::memory().await;
        let (one, two) = (patient_manager(&fixture).await, patient_manager(&fixture).await);
        let closed = Instant::now() + ms(1) + delay;
        let calls = [
            outer(&one, FORWARD, sleep(ms(1))),
            outer(&two, BACKWARD, sleep(ms(1) + delay)),
        ];
        assert_one_deadlock(join_all(calls).await);
        assert!(closed.elapsed() <= ms(3_000), "{:?}", closed.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn later_calls_do_not_inherit_deadlock() {
    let locks = LockManager::in_memory();
    let call = |number: u64| {
        let (locks, keys) = (locks.clone(), if number.is_multiple_of(2) { FORWARD } else { BACKWARD });
        spawn(async move {
            sleep(ms(5_000 * number.saturating_sub(1))).await;
            outer(&locks, keys, sleep(ms(20))).await
        })
    };
    assert_one_deadlock(join_all((0..720).map(call)).await.into_iter().map(Result::unwrap));
}

#[tokio::test(start_paused = true)]
async fn callers_in_random_order_never_reach_their_wait() {
    let (fixture, deadlocks) = (Fixture::memory().await, Count::default());
    let traces = Traces::default();
    let _subscriber = tracing::subscriber::set_default(traces.clone());
    let caller = async |_| {
        let locks = patient_manager(&fixture).await;
        for _ in 0..250 {
            let keys = if fastrand::bool() { FORWARD } else { BACKWARD };
            if let Err(error) = outer(&locks, keys, async { sleep(ms(20)).await }).await {
                assert!(error.is_deadlock(), "{error}");
                deadlocks.add();
            }
        }
    };
    join_all((0..4).map(caller)).await;
    let warnings = traces.warnings("deadlock");
    assert!((1..deadlocks.get() as usize).contains(&warnings.len()));
    assert!(FORWARD.iter().all(|key| warnings[0].fields.say(key)));
}

#[tokio::test(start_paused = true)]
async fn cancelled_wait_is_no_part_of_cycle() {
    for patience in (400..3_000).step_by(50).map(ms) {
        let fixture = Fixture::memory().await;
        let (one, two) = (fixture.manager(), fixture.another_manager());
        let gives_up = one.lock("order:7").run(async {
            sleep(ms(1)).await;
            timeout(patience, inner(one, "stock:3")).await.unwrap_err();
            sleep(ms(5_000)).await;
        });
        tokio::try_join!(gives_up, outer(two, BACKWARD, sleep(patience + ms(2)))).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn nested_call_that_gives_up_names_held_lock_and_own_guard() {
    let fixture = Fixture::memory().await;
    let _guard = fixture.manager().lock("stock:3").acquire().await.unwrap();
    for (locks, is_own) in [(fixture.manager(), true), (fixture.another_manager(), false)] {
        let error = outer(locks, FORWARD, async {}).await.unwrap_err();
        assert!(error.is_conflict() && !error.is_deadlock());
        let text = error.to_string();
        assert!(text.contains("holds `order:7`") && !text.contains("longer"), "{text}");
        assert_eq!(text.contains("a guard of this manager"), is_own, "{text}");
    }
}

#[tokio::test]
async fn only_nested_wait_looks_for_deadlock() {
    let fixture = Fixture::remote(Topology::Redis, Duration::ZERO).await;
    let (locks, requests) = (fixture.manager(), || fixture.proxies()[0].requests_with(":waits:"));
    outer(locks, FORWARD, async {}).await.unwrap();
    let _guard = fixture.another_manager().lock("busy").acquire().await.unwrap();
    locks.lock("busy").wait(ms(1_000)).acquire().await.unwrap_err();
    assert_eq!(requests(), 0);
    let nested = locks.lock("outer").run(locks.lock("busy").wait(LONG).acquire());
    let sent = lock_tests::eventually("a record is sent", TIMEOUT, async || requests() > 0);
    lock_tests::poll_until(nested, sent).await;
}

#[tokio::test]
async fn records_of_two_crowds_stay_small() {
    const CALLS: usize = 200;
    let (fixture, barrier) = (Fixture::redis().await, Barrier::new(2));
    let crowd = async |[held, wanted]: [&str; 2]| {
        let locks = patient_manager(&fixture).await;
        let body = async {
            barrier.wait().await;
            join_all((0..CALLS).map(|_| inner(&locks, wanted)))
                .await
                .into_iter()
                .collect()
        };
        locks.lock(held).run(body).await?
    };
    assert_one_deadlock(join_all([FORWARD, BACKWARD].map(crowd)).await);
    let statistics = fixture.server().unwrap().cli(&["INFO", "stats"]);
    let received = statistics
        .lines()
        .find_map(|line| line.strip_prefix("total_net_input_bytes:"));
    // If each wait answered each rival, one record would be larger.
    assert!(
        received.unwrap().parse::<usize>().unwrap() < CALLS * CALLS * 64,
        "{received:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn deadlock_is_found_after_unrelated_lease_has_ended() {
    let locks = LockManager::in_memory();
    let unrelated = locks
        .lock("other")
        .ttl(ms(1_000))
        .max_hold(ms(1_000))
        .continue_when_lost();
    let (one, two) = tokio::join!(
        unrelated.run(outer(&locks, FORWARD, sleep(ms(1)))),
        outer(&locks, BACKWARD, sleep(ms(2_000)))
    );
    assert_one_deadlock([one.unwrap(), two]);
}

/// With `LOCK_TESTS_SCALE=50`, the next tests make 100,000 calls, and run for five minutes.
fn scale() -> u32 {
    std::env::var("LOCK_TESTS_SCALE").map_or(1, |scale| scale.parse().unwrap())
}

#[tokio::test(start_paused = true)]
async fn ordered_calls_report_no_deadlock() {
    let (fixture, calls) = (Fixture::memory().await, Count::default());
    let caller = async |locks| {
        while calls.get() < 2_000 * scale() {
            ordered_call(locks, 0, &calls).await;
        }
    };
    join_all(
        [fixture.manager(), fixture.another_manager()]
            .repeat(4)
            .into_iter()
            .map(caller),
    )
    .await;
}

#[tokio::test]
async fn ordered_calls_of_killed_processes_report_no_deadlock() {
    let replica = async |fixture: &Fixture| {
        let (started, mut calls) = (Instant::now(), 0);
        while calls == 0 || started.elapsed() < ms(6_000) * scale() {
            let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
            command.args(["nested", fixture.url()]);
            let mut child = Piped::spawn(command);
            sleep(ms(fastrand::u64(1_000..8_000))).await;
            assert_eq!(child.ended(), None);
            calls += child.lines().len();
        }
        println!("{calls} outermost calls on {}", fixture.name());
    };
    let (redis, postgres) = (Fixture::redis().await, Fixture::postgres().await);
    join_all([&redis, &postgres].repeat(3).into_iter().map(replica)).await;
}
