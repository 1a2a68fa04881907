//! Periodic jobs with `every` and `cron`.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lock_runtime::{LockError, LockManager, LockRequest};
use lock_tests::common::{Count, Gate, LONG, free_soon, held, ms, soon};
use lock_tests::{TIMEOUT, each_backend, eventually, spawn};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const MINUTE: Duration = Duration::from_secs(60);
/// A period whose current tick lasts from 2009 to 2049.
const DECADES: Duration = Duration::from_secs(40 * 365 * 24 * 60 * 60);

/// The ticks that have succeeded, in order, as multiples of the period.
#[derive(Clone, Default)]
struct Successes(Arc<Mutex<Vec<u128>>>);

impl Successes {
    /// Starts a replica whose runs take `run_time`.
    fn replica(&self, locks: &LockManager, period: Duration, run_time: Duration) -> JoinHandle<Result<(), LockError>> {
        let successes = self.clone();
        spawn(locks.lock("sweep").every(period, move |tick| {
            let successes = successes.clone();
            async move {
                let since = tick.duration_since(UNIX_EPOCH).unwrap().as_nanos();
                assert_eq!(since % period.as_nanos(), 0);
                sleep(run_time).await;
                successes.0.lock().unwrap().push(since / period.as_nanos());
                Ok::<_, Infallible>(())
            }
        }))
    }

    fn ticks(&self) -> Vec<u128> {
        self.0.lock().unwrap().clone()
    }

    fn steps(&self) -> Vec<u128> {
        self.ticks().windows(2).map(|pair| pair[1] - pair[0]).collect()
    }
}

async fn succeed(_: SystemTime) -> Result<(), Infallible> {
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn each_tick_succeeds_once_while_replicas_start_and_stop() {
    let (locks, successes) = (LockManager::in_memory(), Successes::default());
    let mut replicas = Vec::new();
    for _ in 0..3 {
        replicas.push(successes.replica(&locks, MINUTE, ms(9_000)));
        sleep(ms(22_000)).await;
    }
    for _ in 0..30 {
        replicas.remove(0).abort();
        replicas.push(successes.replica(&locks, MINUTE, ms(9_000)));
        sleep(MINUTE + ms(7_000)).await;
    }
    assert!(successes.ticks().len() > 32);
    assert!(successes.steps().iter().all(|step| *step == 1));
}

#[tokio::test(start_paused = true)]
async fn ticks_during_long_run_are_skipped() {
    let (locks, successes) = (LockManager::in_memory(), Successes::default());
    let _replicas = [(); 2].map(|()| successes.replica(&locks, MINUTE, MINUTE * 3));
    sleep(MINUTE * 31).await;
    assert_eq!(successes.ticks().len(), 10);
    assert!(successes.steps().iter().all(|step| (3..=4).contains(step)));
}

#[tokio::test]
async fn current_tick_runs_at_start_unless_it_has_succeeded() {
    each_backend(async |fixture| {
        let (locks, successes) = (fixture.manager(), Successes::default());
        // Drop the job right after its run. The success must still be recorded.
        let gate = Gate::default();
        let first = locks.lock("sweep").every(DECADES, |tick| {
            gate.signal();
            succeed(tick)
        });
        tokio::select! {
            ended = first => panic!("{ended:?}"),
            () = gate.entered() => {}
        }
        free_soon(locks, "sweep").await;

        // Wait for three runs of another job, which gives `second` time to repeat the tick by mistake.
        let (other, runs) = (fixture.another_manager(), Count::default());
        let second = successes.replica(other, DECADES, Duration::ZERO);
        let count = runs.clone();
        let clock = spawn(other.lock("other").every(ms(10), move |tick| {
            count.add();
            succeed(tick)
        }));
        eventually("the other job runs", TIMEOUT, async || runs.get() >= 3).await;
        assert_eq!(successes.ticks(), []);
        second.abort();
        clock.abort();

        assert!(locks.forget("sweep").await.unwrap());
        let third = successes.replica(other, DECADES, Duration::ZERO);
        eventually("the tick runs again", TIMEOUT, async || successes.ticks() == [1]).await;
        third.abort();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn backoff_is_shared_by_all_replicas() {
    let (locks, runs) = (LockManager::in_memory(), Count::default());
    for _ in 0..20 {
        let runs = runs.clone();
        spawn(locks.lock("sweep").every(DECADES, move |_| {
            runs.add();
            async { Err("no space left") }
        }));
    }
    // The attempts start after 0, 1, 3, 7, 15 and 31 s.
    sleep(MINUTE).await;
    assert_eq!(runs.get(), 6);
    assert!(!held(&locks, "sweep").await);
    // The thirteenth attempt is due after 4,095 s; from then on there is one per hour.
    sleep(MINUTE * 24 * 60).await;
    assert_eq!(runs.get(), 13 + 22);
}

#[tokio::test(start_paused = true)]
async fn backoff_counts_from_end_of_failed_run() {
    let (locks, runs) = (LockManager::in_memory(), Count::default());
    let job = locks.lock("sweep").every(DECADES, async |_| {
        runs.add();
        sleep(ms(10_000)).await;
        Err("no space left")
    });
    let check = async {
        sleep(ms(10_900)).await;
        assert_eq!((runs.get(), held(&locks, "sweep").await), (1, false));
        sleep(ms(500)).await;
        assert_eq!(runs.get(), 2);
    };
    tokio::select! {
        ended = job => panic!("{ended:?}"),
        () = check => {}
    }
}

#[tokio::test(start_paused = true)]
async fn attempt_limit_resets_at_each_tick() {
    let (locks, ticks) = (LockManager::in_memory(), Mutex::new(Vec::new()));
    let job = locks.lock("sweep").attempts(3).every(MINUTE, async |tick| {
        ticks.lock().unwrap().push(tick);
        Err("no space left")
    });
    assert!(timeout(MINUTE * 5, job).await.is_err());
    let ticks = ticks.into_inner().unwrap();
    let attempts: Vec<_> = ticks.chunk_by(|one, next| one == next).map(<[_]>::len).collect();
    assert_eq!(attempts[1..5], [3; 4]);
}

#[tokio::test(start_paused = true)]
async fn replicas_with_different_periods_do_not_reset_attempts() {
    let (locks, runs) = (LockManager::in_memory(), Count::default());
    let replica = |period| {
        locks.lock("sweep").attempts(2).every(period, async |_| {
            runs.add();
            Err("no space left")
        })
    };
    let replicas = async { tokio::join!(replica(DECADES), replica(DECADES / 4)) };
    assert!(timeout(MINUTE, replicas).await.is_err());
    assert!((2..=4).contains(&runs.get()), "{}", runs.get());
}

/// Runs a replica of a cron job for `time`. Returns the ticks of its runs, in minutes since 1970.
async fn hourly(locks: &LockManager, time: Duration) -> Vec<u64> {
    let ticks = Mutex::new(Vec::new());
    let job = locks.lock("report").cron("0 * * * *", async |tick| {
        ticks
            .lock()
            .unwrap()
            .push(tick.duration_since(UNIX_EPOCH).unwrap().as_secs() / 60);
        Ok::<_, Infallible>(())
    });
    assert!(timeout(time, job).await.is_err());
    ticks.into_inner().unwrap()
}

#[tokio::test(start_paused = true)]
async fn cron_runs_latest_missed_tick_only_after_restart() {
    let locks = LockManager::in_memory();
    // The paused clock starts at an arbitrary time, so advance it to the start of an hour.
    let clock = Successes::default();
    clock.replica(&locks, MINUTE * 60, Duration::ZERO);
    while clock.ticks().len() < 2 {
        sleep(MINUTE).await;
    }

    assert!(hourly(&locks, MINUTE * 30).await.is_empty());
    sleep(MINUTE * 180).await;
    let made_up = hourly(&locks, MINUTE).await;
    assert_eq!((made_up.len(), made_up[0] % 60), (1, 0));
    assert_eq!(hourly(&locks, MINUTE * 120).await, [made_up[0] + 60, made_up[0] + 120]);
}

#[tokio::test(start_paused = true)]
async fn long_cron_runs_do_not_overlap() {
    let (locks, runs) = (LockManager::in_memory(), Count::default());
    let replica = || {
        locks.lock("report").cron("*/5 * * * * *", async |tick| {
            runs.add();
            sleep(ms(80_000)).await;
            succeed(tick).await
        })
    };
    let both = async { tokio::join!(replica(), replica()) };
    assert!(timeout(ms(230_000), both).await.is_err());
    assert_eq!(runs.get(), 3);
}

#[tokio::test]
async fn replicas_run_each_cron_tick_once() {
    each_backend(async |fixture| {
        let (ticks, began) = (Successes::default(), SystemTime::now());
        let replicas = [fixture.manager(), fixture.another_manager()].map(|locks| {
            let ticks = ticks.clone();
            let request = locks.lock("report");
            spawn(request.cron("CRON_TZ=Asia/Kathmandu * * * * * *", move |tick| {
                let millis = tick.duration_since(UNIX_EPOCH).unwrap().as_millis();
                ticks.0.lock().unwrap().push(millis);
                succeed(tick)
            }))
        });
        eventually("two runs", TIMEOUT, async || ticks.ticks().len() >= 2).await;
        replicas.iter().for_each(JoinHandle::abort);
        assert!(ticks.ticks()[0] + 5 > began.duration_since(UNIX_EPOCH).unwrap().as_millis());
        assert!(ticks.steps().iter().all(|step| *step > 0 && step % 1_000 == 0));
    })
    .await;
}

#[tokio::test]
async fn invalid_cron_expression_fails_before_any_request() {
    let locks = LockManager::connect_lazy("redis://127.0.0.1:1").unwrap();
    for (expression, text) in [
        ("", "minute hour day month weekday"),
        ("0 6 * *", "minute hour day month weekday"),
        ("0 0 6 * * * 2030", "minute hour day month weekday"),
        ("61 * * * *", "cannot parse \"61 * * * *\""),
        ("CRON_TZ=Europe/Atlantis 0 6 * * *", "\"Europe/Atlantis\" is unknown"),
        ("CRON_TZ=Europe/Berlin", "minute hour day month weekday"),
        ("0 0 30 2 *", "never occurs"),
    ] {
        let error = soon(expression, locks.lock("report").cron(expression, succeed))
            .await
            .unwrap_err();
        assert!(
            matches!(error, LockError::InvalidOption { option: "cron", .. }),
            "{error}"
        );
        assert!(error.to_string().contains(text), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn failing_replica_does_not_starve_healthy_replica() {
    for fails_after in [Duration::ZERO, ms(50_000), ms(70_000)] {
        let (locks, successes) = (LockManager::in_memory(), Successes::default());
        spawn(locks.lock("sweep").every(MINUTE, move |_| async move {
            sleep(fails_after).await;
            Err("a broken replica")
        }));
        sleep(ms(1)).await;
        successes.replica(&locks, MINUTE, ms(1));
        sleep(MINUTE * 40).await;
        // If the failing run outlasts the period, the healthy replica may miss every second tick.
        let (fewest, longest_step) = if fails_after < MINUTE { (38, 1) } else { (19, 2) };
        let ticks = successes.ticks();
        assert!(ticks.len() >= fewest, "{fails_after:?}: {ticks:?}");
        assert!(successes.steps().iter().all(|step| *step <= longest_step));
    }
}

#[tokio::test(start_paused = true)]
async fn other_callers_do_not_starve_periodic_job() {
    let (locks, successes) = (LockManager::in_memory(), Successes::default());
    for locks in vec![locks.clone(); 3] {
        spawn(async move { while locks.lock("sweep").run(sleep(ms(500))).await.is_ok() {} });
    }
    sleep(ms(1)).await;
    successes.replica(&locks, MINUTE, ms(1));
    sleep(MINUTE * 5).await;
    assert!(successes.ticks().len() >= 4, "{:?}", successes.ticks());
}

#[tokio::test]
async fn shutdown_lets_current_run_finish_and_records_it() {
    each_backend(async |fixture| {
        let (locks, gate) = (fixture.manager(), Gate::default());
        let job = locks.lock("sweep").every(DECADES, async |tick| {
            gate.pass().await;
            succeed(tick).await
        });
        let (ended, ()) = tokio::join!(job, async {
            gate.entered().await;
            tokio::join!(locks.shutdown(LONG), async {
                assert!(held(fixture.another_manager(), "sweep").await);
                gate.open();
            });
        });
        ended.unwrap();
        assert!(fixture.another_manager().forget("sweep").await.unwrap());
        let late = locks
            .lock("sweep")
            .every(DECADES, async |_| -> Result<(), Infallible> { panic!("a run") });
        soon("a call after the shutdown", late).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn invalid_period_or_option_fails_before_any_run() {
    let locks = LockManager::in_memory();
    let sweep = || locks.lock("sweep");
    let cases: [(LockRequest, Duration, &str); 13] = [
        (sweep().attempts(0), MINUTE, "attempts"),
        (sweep(), Duration::ZERO, "period"),
        (sweep(), Duration::from_micros(1_500), "period"),
        (sweep(), Duration::MAX, "period"),
        (sweep().ttl(ms(1)), MINUTE, "ttl"),
        (sweep().wait(MINUTE), MINUTE, "wait"),
        (sweep().shared(), MINUTE, "shared"),
        (sweep().permits(2), MINUTE, "permits"),
        (sweep().reentrant(), MINUTE, "reentrant"),
        (sweep().hold_at_least(MINUTE), MINUTE, "hold_at_least"),
        (sweep().continue_when_lost(), MINUTE, "continue_when_lost"),
        (sweep().fingerprint("a"), MINUTE, "fingerprint"),
        (locks.lock_all(["a", "b"]), MINUTE, "lock_all"),
    ];
    for (request, period, named) in cases {
        let error = soon(named, request.every(period, succeed)).await.unwrap_err();
        assert!(
            matches!(error, LockError::InvalidOption { option, .. } if option == named),
            "{error}"
        );
    }
    let error = sweep().attempts(3).run(async {}).await.unwrap_err();
    assert!(matches!(error, LockError::InvalidOption { option: "attempts", .. }));
    let error = soon("an empty key", locks.lock("").every(MINUTE, succeed)).await;
    assert!(matches!(error, Err(LockError::InvalidKey { .. })));
}
