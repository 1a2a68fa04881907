//! A server or worker that is paused and then resumes.

use std::time::Instant;

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_runtime::jobs::JobOutcome;
use lock_tests::{Fixture, Proxy, RedisServer, TIMEOUT, eventually, eventually_blocking};

use crate::child::{Child, enqueue_in_child, job_count, record};
use crate::functions::ship_short_hold;
use crate::support::{
    Action, BELOW_POLL_INTERVAL, Shop, WorkerTask, assert_exclusive, counts, hold_key, ms, until_done,
};

#[tokio::test]
async fn a_worker_stops_in_time_though_its_server_hangs() {
    let fixture = Fixture::redis().await;
    let server = fixture.server().unwrap();
    let shop = Shop::new(fixture.manager());
    let worker = shop.worker(fixture.manager()).grace(ms(500));
    let worker = WorkerTask::start(worker);
    let ticket = shop.enqueue_retrying(7, "job", Action::Gate).await;
    shop.until_running(1).await;
    server.pause();
    shop.open_gate(1);
    let started = Instant::now();
    worker.stop().await;
    assert!(started.elapsed() < BELOW_POLL_INTERVAL);
    server.resume();
    // Told late, or not at all: then it runs once more when its claim is over.
    let locks = fixture.another_manager();
    let queue = locks.queue();
    eventually("the server answers", TIMEOUT, async || queue.get(ticket).await.is_ok()).await;
    assert_eq!(shop.finished(), ["job"]);
}

#[tokio::test]
async fn a_server_that_hangs_for_longer_than_every_lease_lets_no_two_bodies_run_at_once() {
    let server = RedisServer::start();
    let builder = || LockManager::builder().url(server.url());
    let (one, two) = (builder().connect().await.unwrap(), builder().connect().await.unwrap());
    let shop = Shop::new(&one);
    let mut tickets = Vec::new();
    for order in 0..3 {
        let guard = hold_key(&one, &format!("brief:{order}")).await;
        for number in 0..3 {
            let call = ship_short_hold(&shop, order, format!("{order}: {number}"), Action::Sleep { ms: 100 });
            tickets.push(call.await.unwrap().ticket().unwrap());
        }
        guard.release().await.unwrap();
    }
    let workers = [&one, &two].map(|locks| {
        let worker = shop.worker(locks).job_ttl(ms(500));
        WorkerTask::start(worker)
    });
    shop.until_started(2).await;
    server.pause();
    // Locks and claims are over by then.
    tokio::time::sleep(ms(1_500)).await;
    server.resume();
    let queue = one.queue();
    for ticket in tickets {
        let ended = async || {
            let end = queue.wait(ticket).await;
            matches!(end, Ok(JobOutcome::Done | JobOutcome::Dead { .. }))
        };
        eventually("the call has ended", TIMEOUT, ended).await;
    }
    assert_exclusive(&shop);
    let [due, delayed, running, _] = counts(&one).await;
    assert_eq!((due, delayed, running), (0, 0, 0));
    join_all(workers.map(WorkerTask::stop)).await;
}

#[test]
fn a_worker_that_slept_for_longer_than_its_claim_neither_ends_nor_repeats_what_another_one_did() {
    let server = RedisServer::start();
    let namespace = "sleeper:";
    let tickets = enqueue_in_child(&server, namespace, 1, &["job", "next"]);
    let mut sleeper = Child::work_gated(&server.url(), &server, namespace);
    assert_eq!(sleeper.line(), "begins job");
    sleeper.pause();
    let survivor = Child::work(&server.url(), &server, namespace);
    eventually_blocking("another one did it", TIMEOUT, || job_count(&server, namespace) == 0);
    assert_eq!(
        record(&server, namespace),
        ["begins job", "begins job", "ends job", "begins next", "ends next"]
    );
    sleeper.resume();
    sleeper.open_gate();
    // It finds its lease lost, and its call ended; it works on.
    survivor.finish();
    let third = enqueue_in_child(&server, namespace, 1, &["third"]);
    assert_eq!((tickets.len(), third.len()), (2, 1));
    sleeper.open_gate();
    eventually_blocking("the sleeper works on", TIMEOUT, || {
        sleeper.open_gate();
        job_count(&server, namespace) == 0
    });
    let record = record(&server, namespace);
    let started = |name: &str| record.iter().filter(|line| **line == format!("begins {name}")).count();
    assert_eq!(
        (started("job"), started("next"), started("third")),
        (2, 1, 1),
        "{record:?}"
    );
    sleeper.finish();
}

#[tokio::test]
async fn a_worker_that_was_cut_off_before_the_body_does_not_run_what_another_one_has_done() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let cut_off = LockManager::connect(&proxy.url()).await.unwrap();
    let direct = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&direct);
    let ticket = shop.enqueue_retrying(7, "job", Action::Succeed).await;
    eventually("its time has come", TIMEOUT, async || counts(&direct).await[0] == 1).await;
    // It claims the call, and asks for the lock; that does not arrive until it has lost its claim.
    proxy.freeze_before_the(1, "lock:order:7");
    let late = WorkerTask::start(shop.worker(&cut_off).job_ttl(ms(500)));
    eventually("it asks for the lock", TIMEOUT, async || proxy.is_frozen()).await;
    let claimed = direct.queue().get(ticket).await.unwrap().unwrap();
    assert!(claimed.lease_expires_at().is_some(), "{claimed:?}");
    let other = shop.work(&direct);
    until_done(&direct, ticket).await;
    other.stop().await;
    let before = proxy.requests_with("lock:order:7");
    proxy.thaw();
    let released = async || {
        let asked_again = proxy.requests_with("lock:order:7") > before;
        asked_again && direct.inspect("order:7").await.unwrap().is_none()
    };
    eventually("it has given the lock back", TIMEOUT, released).await;
    late.stop().await;
    assert_eq!(shop.runs("job"), 1);
    assert_exclusive(&shop);
}
