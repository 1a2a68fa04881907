//! Leaders and periodic jobs during outages and after failed runs.

use std::convert::Infallible;
use std::future::pending;
use std::time::{Duration, Instant};

use lock_runtime::{LockManager, current};
use lock_tests::common::{Count, Gate, ms};
use lock_tests::{
    Backend, Fixture, Proxy, RedisServer, TIMEOUT, Topology, each_backend, eventually, on_each_server, spawn, within,
};
use tokio::sync::mpsc::unbounded_channel;

use crate::support::{behind_proxy, connected, redis};

/// A period whose current tick lasts from 2009 to 2049.
const DECADES: Duration = Duration::from_secs(40 * 365 * 24 * 60 * 60);

#[on_each_server]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_resumes_after_each_outage(backend: Backend) {
    let mut server = backend.start();
    server.kill();
    let locks = LockManager::builder().url(server.url()).connect_lazy().unwrap();
    let (began, mut leases) = unbounded_channel();
    let leading = spawn(async move {
        let election = locks.election("projector").ttl(Duration::from_secs(3));
        let lead = election.lead(|lease| {
            began.send(lease).unwrap();
            pending::<()>()
        });
        lead.await
    });
    server.restart();
    let first = within(TIMEOUT, "a leader", leases.recv()).await.unwrap();
    server.kill();
    within(TIMEOUT, "the loss", first.lost()).await;
    assert!(leases.is_empty(), "nobody leads without a lock");
    server.restart();
    let second = within(TIMEOUT, "a new leader", leases.recv()).await.unwrap();
    assert!(second.is_held() && second.fence() > first.fence());
    leading.abort();
}

#[tokio::test]
async fn standby_keeps_campaigning_while_logins_are_refused() {
    let (server, traces) = (RedisServer::start(), lock_tests::traces::Traces::of_process());
    server.user("app", "secret", &["+@all", "~*", "&*"]);
    server.cli(&["ACL", "SETUSER", "app", "off"]);
    let locks = LockManager::connect_lazy(server.url_with("app:secret@", "")).unwrap();
    let leading = spawn(locks.election("refused standby").lead(async |_| "led"));
    let is_warning = |event: &lock_tests::traces::Traced| event.is_warning() && event.fields.say("refused standby");
    lock_tests::eventually("a warning", TIMEOUT, async || !traces.events(is_warning).is_empty()).await;
    server.cli(&["ACL", "SETUSER", "app", "on"]);
    assert_eq!(within(TIMEOUT, "a leader", leading).await.unwrap().unwrap(), "led");
}

#[tokio::test]
async fn partitioned_leader_steps_down_before_next_one_leads() {
    for topology in [Topology::Redis, Topology::Postgres] {
        let fixture = Fixture::remote(topology, Duration::ZERO).await;
        let port = fixture.proxies()[0].port();
        let replica = async || {
            let proxy = Proxy::with_rtt(port, ms(40));
            let url = fixture
                .url()
                .replace(&format!(":{port}"), &format!(":{}", proxy.port()));
            let locks = LockManager::connect(&url).await.unwrap();
            (
                proxy,
                locks
                    .election("controller")
                    .ttl(Duration::from_secs(2))
                    .campaign()
                    .unwrap(),
            )
        };
        let replicas = [replica().await, replica().await];
        // Check the new leader first, so that a change of leader between the two reads does not look
        // like two leaders.
        let leads_alone = async |new: usize| {
            let leads = replicas[new].1.is_leader();
            assert!(!(leads && replicas[1 - new].1.is_leader()), "two leaders");
            leads
        };
        for old in [0, 1, 0] {
            replicas[1 - old].0.freeze();
            eventually("a leader", TIMEOUT, async || leads_alone(old).await).await;
            replicas[1 - old].0.thaw();
        }
    }
}

#[on_each_server]
#[tokio::test]
async fn tick_success_is_recorded_after_outage_without_rerun(backend: Backend) {
    let (server, proxy, locks) = behind_proxy(backend).await;
    let mut runs = 0;
    let job = locks.schedule("sweep").every(Duration::from_secs(1_000_000_000), |_| {
        runs += 1;
        proxy.refuse(true);
        proxy.cut();
        async { Ok::<_, Infallible>(()) }
    });
    let (ended, ()) = tokio::join!(job, async {
        eventually("retries", TIMEOUT, async || proxy.refused() > 3).await;
        proxy.refuse(false);
        eventually("the record", TIMEOUT, async || {
            server.has_succeeded("lock:sweep") && !server.is_held("lock:sweep")
        })
        .await;
        locks.shutdown(TIMEOUT).await;
    });
    ended.unwrap();
    assert_eq!(runs, 1);
}

#[tokio::test]
async fn success_with_future_timestamp_blocks_ticks_and_warns() {
    let ((server, locks), traces) = (redis().await, lock_tests::traces::Traces::of_process());
    let (began, mut runs) = unbounded_channel();
    let job = |period| {
        let began = began.clone();
        let run = move |tick| std::future::ready(began.send(tick));
        spawn(locks.schedule("clock").every(period, run))
    };
    let first = job(Duration::from_secs(1_000_000_000));
    within(TIMEOUT, "a run", runs.recv()).await;
    let record = || server.keys().into_iter().find(|key| key.contains(":success:"));
    eventually("the record", TIMEOUT, async || record().is_some()).await;
    first.abort();
    assert!(first.await.is_err());
    // Simulate a success that was recorded while the server's clock was far ahead.
    server.cli(&["SET", &record().unwrap(), "9000000000000 9000000000000 host:1"]);
    let second = job(ms(100));
    let is_warning = |event: &lock_tests::traces::Traced| event.fields.say("the server's clock went back");
    eventually("a warning", TIMEOUT, async || !traces.events(is_warning).is_empty()).await;
    assert!(runs.is_empty());
    assert!(locks.forget("clock").await.unwrap());
    within(TIMEOUT, "a run", runs.recv()).await;
    second.abort();
}

#[on_each_server]
#[tokio::test]
async fn outage_logs_few_warnings_for_many_periodic_jobs(backend: Backend) {
    let ((mut server, locks), traces) = (connected(backend).await, lock_tests::traces::Traces::of_process());
    let prefix = format!("crowd:{backend:?}:");
    let key = |number| format!("{prefix}{number}");
    let ttl = Duration::from_secs(2);
    let mut guards = Vec::new();
    for number in 0..200 {
        guards.push(locks.lock(key(number)).ttl(ttl).acquire().await.unwrap());
    }
    server.kill();
    // Only now, because their polls would overload a busy machine, and each failed tick is logged.
    for number in 0..200 {
        let schedule = locks.schedule(key(number)).ttl(ttl);
        spawn(schedule.every(Duration::from_secs(1), async |_| Ok::<_, Infallible>(())));
    }
    let warnings =
        |text| traces.events(|event| event.is_warning() && event.fields.say(&prefix) && event.fields.say(text));
    eventually("a warning", TIMEOUT, async || !warnings("backend failed").is_empty()).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(guards.iter().all(|guard| !guard.lease().is_held()));
    assert!(!warnings("lease lost").is_empty());
    assert!(warnings("").len() < 15, "{:#?}", warnings(""));
}

#[tokio::test]
async fn attempt_recorded_during_shutdown_still_runs() {
    let (_server, proxy, locks) = behind_proxy(Backend::Redis).await;
    // Freeze at the request that writes the attempt count. The two before it only read the count.
    proxy.freeze_after_the(3, ":attempt:");
    let mut runs = 0;
    let job = locks
        .schedule("sweep")
        .attempts_per_tick(1)
        .every(Duration::from_secs(1_000_000_000), |_| {
            runs += 1;
            async { Ok::<_, Infallible>(()) }
        });
    let (ended, ()) = tokio::join!(job, async {
        eventually("the write", TIMEOUT, async || proxy.is_frozen()).await;
        tokio::join!(biased; locks.shutdown(TIMEOUT), async { proxy.thaw() });
    });
    ended.unwrap();
    assert_eq!(runs, 1);
}

#[tokio::test]
async fn tick_is_retried_after_error_panic_and_lost_lease() {
    each_backend(async |fixture| {
        let (locks, runs, gate) = (fixture.manager().clone(), Count::default(), Gate::default());
        let job = locks.schedule("sweep").renew_every(ms(50)).every(DECADES, async |_| {
            runs.add();
            match runs.get() {
                1 => Err("no space left"),
                2 => panic!("this run panics on purpose"),
                3 => {
                    assert!(locks.force_release("sweep").await.unwrap());
                    pending().await
                }
                _ => {
                    assert!(current().unwrap().is_held());
                    gate.signal();
                    Ok(())
                }
            }
        });
        let (ended, ()) = tokio::join!(job, async {
            eventually("three failures", TIMEOUT, async || runs.get() >= 3).await;
            gate.entered().await;
            locks.shutdown(TIMEOUT).await;
        });
        ended.unwrap();
        assert_eq!(runs.get(), 4);
    })
    .await;
}

#[tokio::test]
async fn crashed_attempts_back_off_and_are_limited_across_replicas() {
    each_backend(async |fixture| {
        // Dropping the job in the middle of a run simulates a crash.
        let crashes = async |locks: &LockManager| {
            let gate = Gate::default();
            let job = locks.schedule("sweep").attempts_per_tick(2).every(DECADES, async |_| {
                gate.signal();
                pending::<Result<(), Infallible>>().await
            });
            tokio::select! {
                ended = job => panic!("{ended:?}"),
                () = gate.entered() => {}
            }
        };
        let began = Instant::now();
        crashes(fixture.manager()).await;
        crashes(fixture.another_manager()).await;
        assert!(began.elapsed() >= ms(990));
        let is_crash = |event: &lock_tests::traces::Traced| event.fields.say("the run has no result");
        let logged_crashes = || lock_tests::traces::Traces::of_process().events(is_crash).len();
        let before = logged_crashes();
        let is_logged = eventually("the last crash is logged", TIMEOUT, async || logged_crashes() > before);
        tokio::select! {
            () = crashes(fixture.manager()) => panic!("a third attempt"),
            () = async { tokio::join!(is_logged, tokio::time::sleep(ms(2_500))); } => {}
        }
        assert!(fixture.manager().forget("sweep").await.unwrap());
        crashes(fixture.manager()).await;
    })
    .await;
}
