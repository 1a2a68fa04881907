//! `SENTINEL FAILOVER` promotes the replica while the old master still accepts writes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{join, join_all};
use lock_runtime::jobs::{Cancellation, JobId};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{BELOW_DEFAULT_WAIT, free_soon, ms};
use lock_tests::replication::role;
use lock_tests::sentinel_group::{SERVICE, SentinelSetup};
use lock_tests::{Proxy, SentinelGroup, TIMEOUT, eventually, spawn, within};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::support::{
    CALL_LIMIT, GatedJob, LONG, acquire_when_available, assert_acquires, calls_during, enqueue, gated_job, lock_keys,
    manager,
};

/// Starts a group with three sentinels.
fn group_with(replicas: usize) -> Arc<SentinelGroup> {
    Arc::new(SentinelGroup::start_with(SentinelSetup {
        replicas: Some(replicas),
        sentinels: Some(3),
        ..SentinelSetup::default()
    }))
}

/// Returns a URL that lists only the last sentinel. The first one runs the failovers.
fn url_of_last_sentinel(group: &SentinelGroup) -> String {
    format!("redis+sentinel://127.0.0.1:{}/{SERVICE}", group.sentinels[2].port())
}

/// With `LOCK_TESTS_SCALE=20`, there are 20 failovers.
fn failovers() -> u32 {
    std::env::var("LOCK_TESTS_SCALE").map_or(1, |scale| scale.parse().unwrap())
}

async fn fail_over(group: &Arc<SentinelGroup>) {
    // On a busy machine, the sentinels could find the new master down, and fail back.
    for sentinel in &group.sentinels {
        sentinel.cli(&["SENTINEL", "SET", SERVICE, "down-after-milliseconds", "30000"]);
    }
    let group = Arc::clone(group);
    spawn_blocking(move || group.fail_over_as_planned()).await.unwrap();
}

/// Starts `calls` when a replica has been promoted, and lets the failover end half a second later.
async fn after_promotion<T>(group: &Arc<SentinelGroup>, calls: impl Future<Output = T>) -> T {
    let (sentinel, replicas) = (&group.sentinels[0], &group.servers[1..]);
    let set_info_period = |period| drop(sentinel.try_cli(&["SENTINEL", "DEBUG", "INFO-PERIOD", period]));
    let set_rule = |rule| {
        for replica in replicas {
            replica.cli(&["ACL", "SETUSER", "default", rule]);
        }
    };
    eventually("the sentinel has each replica's reply to INFO", TIMEOUT, async || {
        let known = sentinel.cli(&["SENTINEL", "REPLICAS", SERVICE]);
        known.matches("master-link-status\nok").count() == replicas.len()
    })
    .await;
    sentinel.cli(&["SENTINEL", "SET", SERVICE, "failover-timeout", "60000"]);
    // A replica is promoted only if its last reply to INFO is at most three periods old.
    set_info_period("10000");
    // The sentinels name the new master only after its reply to INFO, so they will not for now.
    set_rule("-info");
    eventually("the failover begins", TIMEOUT, async || group.begin_failover_from(0)).await;
    eventually("a replica is promoted", TIMEOUT, async || {
        replicas.iter().any(|replica| role(replica) == "master")
    })
    .await;
    let end_failover = async {
        sleep(ms(500)).await;
        set_info_period("200");
        set_rule("+info");
        let group = Arc::clone(group);
        spawn_blocking(move || group.until_another_master_than(0))
            .await
            .unwrap();
    };
    join(calls, end_failover).await.0
}

async fn assert_stored(locks: &LockManager, jobs: &[JobId]) {
    let mut lost = 0;
    for job in jobs {
        lost += usize::from(locks.queue().get(*job).await.unwrap().is_none());
    }
    assert_eq!(lost, 0, "of {} confirmed jobs", jobs.len());
}

async fn assert_failovers_lose_no_confirmed_job(replicas: usize, url: fn(&SentinelGroup) -> String) {
    let group = group_with(replicas);
    let locks = manager(&url(&group), "one").await;
    for _ in 0..failovers() {
        let has_ended = AtomicBool::new(false);
        let caller = async |_| {
            let mut confirmed = Vec::new();
            while !has_ended.load(Ordering::SeqCst) {
                confirmed.extend(enqueue(&locks).await);
                sleep(ms(20)).await;
            }
            confirmed
        };
        let failover = async {
            fail_over(&group).await;
            has_ended.store(true, Ordering::SeqCst);
        };
        let (confirmed, ()) = join(join_all((0..4).map(caller)), failover).await;
        let confirmed = confirmed.concat();
        assert!(!confirmed.is_empty());
        assert_stored(&locks, &confirmed).await;
    }
}

#[tokio::test]
async fn planned_failover_of_pair_loses_no_confirmed_job() {
    assert_failovers_lose_no_confirmed_job(1, SentinelGroup::url).await;
}

#[tokio::test]
async fn planned_failover_by_unlisted_sentinel_loses_no_confirmed_job() {
    assert_failovers_lose_no_confirmed_job(1, url_of_last_sentinel).await;
}

#[tokio::test]
async fn planned_failover_with_two_replicas_loses_no_confirmed_job() {
    assert_failovers_lose_no_confirmed_job(2, SentinelGroup::url).await;
}

#[tokio::test]
async fn manager_that_connects_during_failover_loses_no_job() {
    let group = SentinelGroup::start_with(SentinelSetup {
        sentinels: Some(3),
        ..SentinelSetup::default()
    });
    // The sentinels name the new master only after its reply to INFO, so they will not for now.
    group.servers[1].cli(&["ACL", "SETUSER", "default", "-info"]);
    eventually("the failover begins", TIMEOUT, async || group.begin_failover_from(0)).await;
    eventually("the replica is promoted", TIMEOUT, async || {
        role(&group.servers[1]) == "master"
    })
    .await;
    let locks = manager(&group.url(), "one").await;
    let end_failover = async {
        eventually("the old master has the job", TIMEOUT, async || {
            group.servers[0].keys().iter().any(|key| key.ends_with(":jobs"))
        })
        .await;
        sleep(ms(500)).await;
        group.servers[1].cli(&["ACL", "SETUSER", "default", "+info"]);
    };
    let (job, ()) = join(enqueue(&locks), end_failover).await;
    assert_eq!(group.until_another_master_than(0), 1);
    assert_stored(&manager(&group.url(), "two").await, &[job.unwrap()]).await;
}

#[tokio::test]
async fn sentinels_that_report_no_failover_let_calls_go_on_without_replica() {
    let mut group = SentinelGroup::start_with(SentinelSetup {
        sentinels: Some(3),
        ..SentinelSetup::default()
    });
    let locks = manager(&group.url(), "one").await;
    assert_acquires(&locks, "job").await;
    group.sentinels[2].pause();
    group.servers[1].kill();
    assert_acquires(&locks, "job").await;
}

/// The replica that is not promoted goes on confirming what the old master writes.
async fn assert_second_replica_confirms_no_lost_job(group: &Arc<SentinelGroup>, locks: &LockManager) {
    let mut jobs = vec![enqueue(locks).await.unwrap()];
    match after_promotion(group, enqueue(locks)).await {
        Ok(job) => jobs.push(job),
        // The new master may get its first replica too late for this call.
        Err(error) => assert!(error.is_unavailable(), "{error:?}"),
    }
    assert_stored(&manager(&group.url(), "two").await, &jobs).await;
    drop(acquire_when_available(locks, "afterwards").await);
}

#[tokio::test]
async fn planned_failover_with_min_replicas_loses_no_confirmed_job() {
    let group = group_with(2);
    let builder = LockManager::builder().url(group.url()).min_replicas(1);
    assert_second_replica_confirms_no_lost_job(&group, &builder.connect().await.unwrap()).await;
}

#[tokio::test]
async fn planned_failover_by_unlisted_sentinel_with_two_replicas_loses_no_confirmed_job() {
    let group = group_with(2);
    let locks = manager(&url_of_last_sentinel(&group), "one").await;
    assert_second_replica_confirms_no_lost_job(&group, &locks).await;
}

#[tokio::test]
async fn lock_that_is_released_during_failover_is_free_on_new_master() {
    let group = Arc::new(SentinelGroup::start());
    let locks = manager(&group.url(), "one").await;
    let guard = locks.lock("job").acquire().await.unwrap();
    // A release waits only a second for its confirmation, and then goes on in the background.
    let _may_be_unconfirmed = after_promotion(&group, guard.release()).await;
    free_soon(&manager(&group.url(), "two").await, "job").await;
}

#[tokio::test]
async fn job_that_ends_during_failover_is_done_on_new_master() {
    let group = Arc::new(SentinelGroup::start());
    let locks = manager(&group.url(), "one").await;
    let state = GatedJob::default();
    let job = locks.queue().enqueue(gated_job(&state)).await.unwrap();
    let _worker = spawn(locks.worker().state(state.clone()).run());
    state.gate.entered().await;
    after_promotion(&group, async { state.gate.open() }).await;
    // A job that stays would run again when its lease expires.
    let queue = manager(&group.url(), "two").await.queue();
    eventually("the new master has the job's outcome", BELOW_DEFAULT_WAIT, async || {
        queue.get(job).await.unwrap().is_none()
    })
    .await;
    assert_eq!(state.runs.get(), 1);
}

#[tokio::test]
async fn no_call_waits_for_its_own_unconfirmed_grant() {
    let group = Arc::new(SentinelGroup::start());
    let locks = manager(&group.url(), "one").await;
    let call = async |number| {
        let call = locks.lock(format!("job:{number}")).wait(LONG).run(async {});
        within(CALL_LIMIT, "a call with its own key", call).await.unwrap();
    };
    calls_during(fail_over(&group), ms(10), call).await;
}

/// The numbers of the jobs that have run, once for each run.
#[derive(Clone, Default)]
struct Runs(Arc<Mutex<Vec<u32>>>);

#[distributed_lock(key = "recorded:<number>", on_conflict = "queue")]
async fn recorded_job(#[state] runs: &Runs, number: u32) -> Result<(), LockError> {
    runs.0.lock().unwrap().push(number);
    sleep(ms(100)).await;
    Ok(())
}

/// A change that its caller was told of.
enum Confirmed {
    Enqueued(u32),
    Cancelled(JobId),
    Released(String),
}

async fn in_time<T>(call: impl IntoFuture<Output = Result<T, LockError>>) -> Option<T> {
    let result = within(CALL_LIMIT, "a call", call.into_future()).await;
    result
        .map_err(|error| assert!(error.is_unavailable(), "{error:?}"))
        .ok()
}

/// Makes one of three changes. Each takes 100 ms, so that some begin before a failover and end in it.
async fn change(locks: &LockManager, runs: &Runs, number: u32) -> Option<Confirmed> {
    let queue = locks.queue();
    match number % 3 {
        0 => {
            in_time(queue.enqueue(recorded_job(runs, number))).await?;
            Some(Confirmed::Enqueued(number))
        }
        1 => {
            let job = in_time(queue.enqueue(recorded_job(runs, number)).delay(LONG)).await?;
            sleep(ms(100)).await;
            assert_eq!(in_time(queue.cancel(job)).await?, Cancellation::Cancelled);
            Some(Confirmed::Cancelled(job))
        }
        _ => {
            let key = format!("guard:{number}");
            let guard = in_time(locks.lock(key.as_str()).acquire()).await?;
            sleep(ms(100)).await;
            in_time(guard.release()).await?;
            Some(Confirmed::Released(format!("lock:{key}")))
        }
    }
}

#[tokio::test]
async fn planned_failovers_under_load_lose_no_confirmed_change() {
    let group = group_with(1);
    let locks = manager(&group.url(), "one").await;
    let runs = Runs::default();
    let worker = locks.worker().state(runs.clone()).job_ttl(Duration::from_secs(10));
    let _worker = spawn(worker.run());
    let faults = async {
        for _ in 0..failovers() {
            sleep(ms(300)).await;
            fail_over(&group).await;
        }
    };
    let confirmed = calls_during(faults, ms(15), |number| change(&locks, &runs, number)).await;
    let queue = locks.queue();
    eventually("the worker has run all jobs", TIMEOUT, async || {
        let counts = queue.counts().await.unwrap();
        counts.due + counts.running + counts.retrying == 0
    })
    .await;
    let (held, runs) = (lock_keys(group.master_server()), runs.0.lock().unwrap().clone());
    let mut undone = Vec::new();
    assert!(confirmed.iter().any(Option::is_some));
    for change in confirmed.into_iter().flatten() {
        match change {
            Confirmed::Enqueued(number) => match runs.iter().filter(|run| **run == number).count() {
                1 => {}
                count => undone.push(format!("the job {number} ran {count} times")),
            },
            Confirmed::Cancelled(job) if queue.get(job).await.unwrap().is_some() => {
                undone.push(format!("the cancelled job {job} is back"));
            }
            Confirmed::Released(key) if held.contains(&key) => undone.push(format!("{key} is held")),
            Confirmed::Cancelled(_) | Confirmed::Released(_) => {}
        }
    }
    assert!(undone.is_empty(), "{undone:#?}");
}

#[tokio::test]
async fn sentinels_that_spell_master_differently_report_no_failover() {
    let mut group = Arc::into_inner(group_with(1)).unwrap();
    let (sentinel, port) = (&group.sentinels[0], group.servers[0].port().to_string());
    for setting in ["resolve-hostnames", "announce-hostnames"] {
        if sentinel
            .try_cli(&["SENTINEL", "CONFIG", "SET", setting, "yes"])
            .is_err()
        {
            // Before Redis 6.2, a sentinel knows only IP addresses.
            return;
        }
    }
    sentinel.cli(&["SENTINEL", "REMOVE", SERVICE]);
    sentinel.cli(&["SENTINEL", "MONITOR", SERVICE, "localhost", &port, "2"]);
    eventually("the sentinel knows the others", TIMEOUT, async || {
        let master = sentinel.cli(&["SENTINEL", "MASTER", SERVICE]);
        master.contains("ip\nlocalhost") && master.contains("num-other-sentinels\n2")
    })
    .await;
    // The delay fixes the order of the replies: the spelling of the minority comes last.
    let slow = Proxy::with_rtt(sentinel.port(), ms(30));
    let all = group
        .url()
        .replace(&format!(":{},", sentinel.port()), &format!(":{},", slow.port()));
    // A manager with this URL knows the master only as `localhost`.
    let first = format!("redis+sentinel://127.0.0.1:{}/{SERVICE}", sentinel.port());
    let urls = [all, first];
    let assert_calls_work = async || {
        for url in &urls {
            let locks = manager(url, "one").await;
            assert_acquires(&locks, "job").await;
            enqueue(&locks).await.unwrap();
        }
    };
    assert_calls_work().await;
    group.servers[1].kill();
    assert_calls_work().await;
}
