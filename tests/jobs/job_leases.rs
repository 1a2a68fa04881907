//! A worker's lease on a job: it is renewed while the body runs, and a worker that lost it does not
//! run the job.

use std::time::Duration;

use lock_runtime::jobs::JobState;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::common::{Gate, LONG};
use lock_tests::{
    Backend, Fixture, Proxy, TIMEOUT, each_backend, eventually, eventually_blocking, on_each_server, within,
};

use crate::child::{Child, Servers};
use crate::support::{Action, Shop, WorkerTask, assert_exclusive, counts, ms, until_done};

/// A job ttl that is shorter than the bodies in these tests, so that it must be renewed.
const LEASE: Duration = ms(3_000);

#[tokio::test]
async fn body_longer_than_job_ttl_runs_once() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_id = shop.enqueue_free(7, "slow", Action::Sleep { ms: 4_000 }).await;
        let one = WorkerTask::start(shop.worker(locks).job_ttl(LEASE));
        shop.until_running(1).await;
        let two = WorkerTask::start(shop.worker(fixture.another_manager()).job_ttl(LEASE));
        let queue = locks.queue();
        while let Some(job) = queue.get(job_id).await.unwrap() {
            let stands = (job.state(), job.worker(), job.attempts_made());
            assert_eq!(stands, (JobState::Running, Some("one"), 0));
            tokio::time::sleep(ms(20)).await;
        }
        until_done(locks, job_id).await;
        assert_eq!(shop.runs("slow"), 1);
        assert_exclusive(&shop);
        one.stop().await;
        two.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn body_blocking_one_of_two_threads_keeps_job_lease() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let job_id = shop.enqueue_free(7, "busy", Action::Block { ms: 4_000 }).await;
        let one = WorkerTask::start(shop.worker(locks).job_ttl(LEASE));
        let two = WorkerTask::start(shop.worker(fixture.another_manager()).job_ttl(LEASE));
        until_done(locks, job_id).await;
        assert_eq!(shop.runs("busy"), 1);
        assert_exclusive(&shop);
        one.stop().await;
        two.stop().await;
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn body_blocking_only_thread_keeps_job_lease(backend: Backend) {
    let fixture = Fixture::of(backend).await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let job_id = shop.enqueue_free(7, "busy", Action::Block { ms: 4_000 }).await;
    let busy = shop.worker(fixture.another_manager()).job_ttl(LEASE);
    // This worker gets its own single-threaded runtime.
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(busy.run_until(stopped))
    });
    shop.until_started(1).await;
    let other = WorkerTask::start(shop.worker(locks).job_ttl(LEASE));
    until_done(locks, job_id).await;
    assert_eq!(shop.runs("busy"), 1);
    assert_exclusive(&shop);
    let _ = stop.send(());
    tokio::task::spawn_blocking(|| thread.join())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    other.stop().await;
}

#[on_each_server]
#[test]
fn resumed_worker_does_not_rerun_jobs_finished_elsewhere(backend: Backend) {
    let servers = Servers::start(backend);
    let namespace = "sleeper:";
    let job_ids = servers.enqueue_in_child(namespace, 1, &["job", "next"]);
    let mut sleeper = Child::work_gated(&servers.url(), &servers, namespace);
    assert_eq!(sleeper.line(), "begins job");
    sleeper.pause();
    let survivor = Child::work(&servers.url(), &servers, namespace);
    eventually_blocking("the other worker has finished both jobs", TIMEOUT, || {
        servers.jobs.job_count(namespace) == 0
    });
    assert_eq!(
        servers.record(namespace),
        ["begins job", "begins job", "ends job", "begins next", "ends next"]
    );
    sleeper.resume();
    sleeper.open_gate();
    // The resumed worker has lost its lease, but must still run new jobs.
    survivor.finish();
    let third = servers.enqueue_in_child(namespace, 1, &["third"]);
    assert_eq!((job_ids.len(), third.len()), (2, 1));
    sleeper.open_gate();
    eventually_blocking("the resumed worker runs a new job", TIMEOUT, || {
        sleeper.open_gate();
        servers.jobs.job_count(namespace) == 0
    });
    let record = servers.record(namespace);
    let started = |name: &str| record.iter().filter(|line| **line == format!("begins {name}")).count();
    assert_eq!(
        (started("job"), started("next"), started("third")),
        (2, 1, 1),
        "{record:?}"
    );
    sleeper.finish();
}

#[on_each_server]
#[tokio::test]
async fn worker_disconnected_before_body_skips_job_finished_elsewhere(backend: Backend) {
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let cut_off = LockManager::connect(&proxy.url()).await.unwrap();
    let direct = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&direct);
    let job_id = shop.enqueue_retrying(7, "job", Action::Succeed).await;
    eventually("the job is due", TIMEOUT, async || counts(&direct).await[0] == 1).await;
    // The worker leases the job, but its acquire request is delayed until that lease has expired.
    proxy.freeze_before_the(1, "lock:order:7");
    let late = WorkerTask::start(shop.worker(&cut_off).job_ttl(ms(500)));
    eventually("the worker requests the lock", TIMEOUT, async || proxy.is_frozen()).await;
    let claimed = direct.queue().get(job_id).await.unwrap().unwrap();
    assert!(claimed.lease_expires_at().is_some(), "{claimed:?}");
    let other = shop.work(&direct);
    until_done(&direct, job_id).await;
    other.stop().await;
    let before = proxy.requests_with("lock:order:7");
    proxy.thaw();
    let released = async || {
        let asked_again = proxy.requests_with("lock:order:7") > before;
        asked_again && direct.inspect("order:7").await.unwrap().is_none()
    };
    eventually("the worker has released the lock", TIMEOUT, released).await;
    late.stop().await;
    assert_eq!(shop.runs("job"), 1);
    assert_exclusive(&shop);
}

#[on_each_server]
#[tokio::test]
async fn job_of_dead_worker_runs_again_after_job_ttl(backend: Backend) {
    #[distributed_lock(key = "upper", on_conflict = "queue")]
    #[distributed_lock(key = "lower", on_conflict = "retry")]
    async fn with_default_ttls(#[state] gate: &Gate) -> Result<(), LockError> {
        gate.pass().await;
        Ok(())
    }
    let server = backend.start();
    let proxy = Proxy::to(&*server);
    let connect = |url| LockManager::builder().url(url).default_ttl(LONG).connect();
    let cut_off = connect(proxy.url()).await.unwrap();
    let (first_run, second_run) = (Gate::default(), Gate::default());
    let job_id = cut_off.queue().enqueue(with_default_ttls(&first_run)).await.unwrap();
    let dead = WorkerTask::start(cut_off.worker().state(first_run.clone()).job_ttl(LEASE));
    first_run.entered().await;
    proxy.freeze();
    dead.abort().await;

    let locks = connect(server.url()).await.unwrap();
    let worker = WorkerTask::start(locks.worker().state(second_run.clone()));
    within(LEASE * 4, "the second run", second_run.entered()).await;
    second_run.open();
    until_done(&locks, job_id).await;
    worker.stop().await;
}

#[tokio::test(start_paused = true)]
async fn job_ttl_caps_only_default_ttl_of_job() {
    type Ttls = std::sync::Arc<std::sync::Mutex<Vec<u64>>>;
    #[distributed_lock(key = "default", on_conflict = "queue")]
    #[distributed_lock(key = "max_hold", on_conflict = "retry", max_hold = "1h")]
    #[distributed_lock(key = "ttl", on_conflict = "retry", ttl = "20s")]
    #[distributed_lock(key = "renew", on_conflict = "retry", renew = "12s")]
    #[distributed_lock(key = "never", on_conflict = "retry", renew = false)]
    #[distributed_lock(key = "hold_at_least", on_conflict = "retry", hold_at_least = "1ms")]
    async fn report_ttls(#[state] ttls: &Ttls) -> Result<(), LockError> {
        let locks = LockManager::current().unwrap();
        for key in ["default", "max_hold", "ttl", "renew", "never", "hold_at_least"] {
            let holder = locks.inspect(key).await?.unwrap();
            ttls.lock().unwrap().push(holder.remaining().as_secs());
        }
        Ok(())
    }
    let (locks, ttls) = (LockManager::in_memory(), Ttls::default());
    let _default = locks.set_default();
    let take = || std::mem::take(&mut *ttls.lock().unwrap());
    report_ttls(&ttls).await.unwrap();
    assert_eq!(take(), [30, 30, 20, 30, 30, 30]);
    for (job_ttl, expected) in [(LEASE, [3, 3, 20, 30, 30, 30]), (LONG, [30, 30, 20, 30, 30, 30])] {
        tokio::time::sleep(ms(1_000)).await;
        locks.queue().enqueue(report_ttls(&ttls)).await.unwrap();
        let worker = locks.worker().state(Ttls::clone(&ttls)).job_ttl(job_ttl);
        assert_eq!(worker.run_until_idle().await.unwrap().done(), 1);
        assert_eq!(take(), expected);
    }
}
