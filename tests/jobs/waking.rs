//! What makes a job run: the release of its lock, the expiry of its lock, or a poll.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_tests::common::LONG;
use lock_tests::{Backend, Fixture, TIMEOUT, each_backend, on_each_server, poll_until, spawn, until_waited_for};
use tokio::time::sleep;

use crate::functions::{ship, ship_short_delay};
use crate::support::{Action, Shop, WorkerTask, hold, id_of, key, ms, until_done, until_postponed};

#[tokio::test]
async fn every_kind_of_release_wakes_worker() {
    each_backend(async |fixture| {
        let (own, other) = (fixture.manager(), fixture.another_manager());
        let shop = Shop::new(other);
        let worker = shop.work(own);
        for (how, holder) in [
            ("release", other),
            ("own release", own),
            ("drop", other),
            ("force", other),
        ] {
            let guard = hold(holder, 7).await;
            let job_id = shop.enqueue(7, how, Action::Succeed).await;
            until_postponed(own, job_id).await;
            assert_eq!(shop.runs(how), 0, "{how}");
            match how {
                "drop" => drop(guard),
                "force" => assert!(other.force_release(key(7)).await.unwrap()),
                _ => guard.release().await.unwrap(),
            }
            until_done(own, job_id).await;
            assert_eq!(shop.runs(how), 1, "{how}");
        }
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn job_runs_when_lock_expires_and_not_before() {
    each_backend(async |fixture| {
        let (ttl, started) = (ms(1_500), Instant::now());
        let lock = fixture.another_manager().lock(key(7)).ttl(ttl).never_renew();
        let holder = lock.acquire().await.unwrap();
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let worker = shop.work(locks);
        let job_id = shop.enqueue(7, "job", Action::Succeed).await;
        shop.until_started(1).await;
        let waited = started.elapsed();
        assert!(waited >= ttl - ms(20), "it began after {waited:?}");
        assert!(!holder.lease().is_held());
        until_done(locks, job_id).await;
        worker.stop().await;
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn job_runs_when_foreign_lock_expires(backend: Backend) {
    let server = backend.start();
    let fixture = Fixture::on(&*server).await;
    server.add_foreign_holder("lock:order:7", ms(1_500));
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let worker = shop.work(locks);
    let job_id = shop.enqueue(7, "job", Action::Succeed).await;
    assert_eq!(shop.started(), [""; 0]);
    until_done(locks, job_id).await;
    worker.stop().await;
}

/// PostgreSQL has no foreign clients, so each of its releases is announced.
#[tokio::test]
async fn job_runs_after_release_without_notification() {
    let server = Backend::Redis.start();
    let fixture = Fixture::on(&*server).await;
    server.add_foreign_holder("lock:order:7", LONG);
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let worker = shop.work(locks);
    let outcome = ship_short_delay(&shop, 7, "job".into(), Action::Succeed).await.unwrap();
    until_waited_for(locks, &key(7)).await;
    // A foreign client releases the lock without a notification.
    server.delete_lock("lock:order:7");
    until_done(locks, outcome.id().unwrap()).await;
    worker.stop().await;
}

#[tokio::test]
async fn release_racing_with_enqueue_is_never_missed() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let worker = shop.work(locks);
        for round in 0..40 {
            let guard = hold(fixture.another_manager(), 7).await;
            let caller = shop.clone();
            let name = format!("job {round}");
            let call = spawn(async move { ship(&caller, 7, name, Action::Succeed).await });
            // The delay grows with each round, so that the release hits each step: the conflict,
            // the enqueue and the worker's subscription.
            let started = Instant::now();
            while started.elapsed() < Duration::from_micros(round * 100) {
                tokio::task::yield_now().await;
            }
            guard.release().await.unwrap();
            if let Some(job_id) = call.await.unwrap().unwrap().id() {
                until_done(locks, job_id).await;
            }
        }
        assert_eq!(shop.finished().len(), 40);
        worker.stop().await;
    })
    .await;
}

#[on_each_server]
#[tokio::test]
async fn worker_is_woken_after_its_connections_are_killed(backend: Backend) {
    let server = backend.start();
    let fixture = Fixture::on(&*server).await;
    let guard = hold(fixture.another_manager(), 7).await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let worker = shop.work(locks);
    let job_id = shop.enqueue(7, "job", Action::Succeed).await;
    // The second kill also hits clients that are just reconnecting.
    for _ in 0..2 {
        server.cut_sessions();
    }
    guard.release().await.unwrap();
    until_done(locks, job_id).await;
    worker.stop().await;
}

#[tokio::test]
async fn backlog_and_calls_take_turns() {
    each_backend(async |fixture| {
        let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
        let (worker, holder) = (shop.work(locks), hold(locks, 7).await);
        for number in 0..5 {
            shop.enqueue(7, &number.to_string(), Action::Sleep { ms: 50 }).await;
        }
        let between_jobs = lock_tests::common::Count::default();
        let take_turns = async |locks: &LockManager| loop {
            let body = async {
                if (1..5).contains(&shop.started().len()) {
                    between_jobs.add();
                }
                sleep(ms(50)).await;
            };
            locks.lock(key(7)).wait(TIMEOUT).run(body).await.unwrap();
        };
        let callers = [locks, fixture.another_manager(), fixture.another_manager()];
        poll_until(join_all(callers.map(take_turns)), async {
            let all_wait = async || locks.inspect(key(7)).await.unwrap().unwrap().waiters() >= 4;
            lock_tests::eventually("all wait", TIMEOUT, all_wait).await;
            drop(holder);
            for jobs in 1..=5 {
                shop.until_started(jobs).await;
            }
        })
        .await;
        assert!(between_jobs.get() > 0);
        worker.stop().await;
    })
    .await;
}

#[tokio::test]
async fn worker_with_long_poll_interval_is_silent_until_job_is_announced() {
    let fixture = Fixture::remote(lock_tests::Topology::Postgres, ms(1)).await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.another_manager()));
    let worker = WorkerTask::start(shop.worker(locks).poll_interval(TIMEOUT * 10));
    let requests = || fixture.proxies()[0].requests_with("");
    lock_tests::eventually("silence", TIMEOUT, async || {
        let before = requests();
        sleep(ms(1_500)).await;
        requests() == before
    })
    .await;
    until_done(locks, shop.enqueue_free(7, "job", Action::Succeed).await).await;
    worker.stop().await;
}

/// The job polls rarely behind such a hold, and must keep its place all the same.
#[tokio::test(start_paused = true)]
async fn job_and_calls_take_turns_behind_long_holds() {
    let fixture = Fixture::memory().await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let (worker, turns) = (shop.work(locks), std::sync::Mutex::new(Vec::new()));
    let take_turns = async |caller: usize| loop {
        let call = locks.lock(key(7)).wait(TIMEOUT * 10).run(sleep(ms(9_000)));
        call.await.unwrap();
        turns.lock().unwrap().push(caller);
    };
    poll_until(join_all((0..5).map(take_turns)), async {
        for round in 0..5 {
            sleep(ms(100)).await;
            id_of(ship_short_delay(&shop, 7, round.to_string(), Action::Succeed).await);
            // Each caller has at most one turn before it.
            sleep(ms(46_000)).await;
            assert_eq!(shop.finished().len(), round + 1);
        }
    })
    .await;
    let turns = turns.into_inner().unwrap();
    assert!(
        turns.iter().enumerate().all(|(turn, caller)| turn % 5 == *caller),
        "{turns:?}"
    );
    worker.stop().await;
}
