//! A server that rejects requests, hangs or is down: enqueuing fails as unavailable, and workers
//! continue when it recovers.

use std::time::Instant;

use futures_util::future::join_all;
use lock_runtime::LockManager;
use lock_runtime::jobs::JobOutcome;
use lock_tests::{Backend, Fixture, RedisServer, TIMEOUT, eventually, on_each_server, within};

use crate::functions::ship_short_hold;
use crate::support::{
    Action, BELOW_POLL_INTERVAL, Shop, UNAVAILABLE_WITHIN, WorkerTask, assert_exclusive, assert_unavailable, counts,
    hold, hold_key, ms, until_done,
};

fn exhaust_memory(server: &RedisServer) {
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    assert!(server.try_cli(&["SET", "a", "b"]).unwrap_err().contains("OOM"));
}

fn restore_memory(server: &RedisServer) {
    server.cli(&["CONFIG", "SET", "maxmemory", "0"]);
}

#[tokio::test]
async fn enqueue_is_unavailable_while_server_is_out_of_memory() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let _held = hold(fixture.another_manager(), 7).await;
    exhaust_memory(server);
    assert_unavailable(&shop, 7).await;
    restore_memory(server);
    assert_eq!(counts(fixture.manager()).await, [0; 4]);
    shop.enqueue(7, "stored", Action::Succeed).await;
    assert_eq!(counts(fixture.manager()).await, [1, 0, 0, 0]);
}

#[tokio::test]
async fn enqueue_is_unavailable_without_access_to_queue_keys() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let _held = hold(fixture.another_manager(), 7).await;
    // The user may access locks, but not the keys of the queue.
    let command = "ACL SETUSER default reset on nopass ~lock:order:* ~lock:distributed-lock:fence* &* +@all";
    server.cli(&command.split(' ').collect::<Vec<_>>());
    let locks = fixture.builder().connect().await.unwrap();
    assert_unavailable(&shop.with_manager(&locks), 7).await;
}

#[tokio::test]
async fn running_job_is_renewed_and_settled_while_out_of_memory() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let job_id = shop.enqueue_retrying(7, "slow", Action::Gate).await;
    // The job ttl is long enough to tolerate a one-second stall of the test machine.
    let lease = ms(1_500);
    let one = WorkerTask::start(shop.worker(fixture.manager()).job_ttl(lease));
    shop.until_running(1).await;
    exhaust_memory(server);
    let two = WorkerTask::start(shop.worker(fixture.another_manager()).job_ttl(lease));
    let claimed = async || {
        let job = fixture.manager().queue().get(job_id).await.unwrap().unwrap();
        assert_eq!((job.worker(), job.attempts_made()), (Some("one"), 0));
        job.lease_expires_at().unwrap()
    };
    // The worker renews the lease for longer than one ttl.
    let end = claimed().await + 2 * lease;
    eventually("the job lease is renewed", TIMEOUT, async || claimed().await > end).await;
    shop.open_gate(1);
    until_done(fixture.manager(), job_id).await;
    assert_eq!(shop.runs("slow"), 1);
    restore_memory(server);
    one.stop().await;
    two.stop().await;
}

#[on_each_server]
#[tokio::test]
async fn demoted_server_is_unavailable_until_promoted_again(backend: Backend) {
    let server = backend.start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let job_id = shop.enqueue_retrying(7, "job", Action::Succeed).await;
    server.set_read_only(true);
    let worker = shop.work(&locks);
    assert_unavailable(&shop, 9).await;
    assert_eq!(shop.started(), [""; 0]);
    server.set_read_only(false);
    let queue = locks.queue();
    eventually("the job has run", TIMEOUT, async || {
        queue.get(job_id).await.is_ok_and(|job| job.is_none())
    })
    .await;
    until_done(&locks, job_id).await;
    worker.stop().await;
}

#[on_each_server]
#[tokio::test]
async fn worker_stops_in_time_while_server_hangs(backend: Backend) {
    let server = backend.start();
    let fixture = Fixture::on(&*server).await;
    let shop = Shop::new(fixture.manager());
    let worker = shop.worker(fixture.manager()).grace(ms(500));
    let worker = WorkerTask::start(worker);
    let job_id = shop.enqueue_retrying(7, "job", Action::Gate).await;
    shop.until_running(1).await;
    server.pause();
    shop.open_gate(1);
    let started = Instant::now();
    worker.stop().await;
    assert!(started.elapsed() < BELOW_POLL_INTERVAL);
    server.resume();
    // The acknowledgement may never arrive, so the job may still be on the server.
    let locks = fixture.another_manager();
    let queue = locks.queue();
    eventually("the server replies", TIMEOUT, async || queue.get(job_id).await.is_ok()).await;
    assert_eq!(shop.finished(), ["job"]);
}

#[on_each_server]
#[tokio::test]
async fn server_pause_longer_than_leases_keeps_jobs_exclusive(backend: Backend) {
    let server = backend.start();
    let builder = || LockManager::builder().url(server.url());
    let (one, two) = (builder().connect().await.unwrap(), builder().connect().await.unwrap());
    let shop = Shop::new(&one);
    let mut job_ids = Vec::new();
    for order in 0..3 {
        let guard = hold_key(&one, &format!("brief:{order}")).await;
        for number in 0..3 {
            let call = ship_short_hold(&shop, order, format!("{order}: {number}"), Action::Sleep { ms: 100 });
            job_ids.push(call.await.unwrap().id().unwrap());
        }
        guard.release().await.unwrap();
    }
    let workers = [&one, &two].map(|locks| {
        let worker = shop.worker(locks).job_ttl(ms(500));
        WorkerTask::start(worker)
    });
    shop.until_started(2).await;
    server.pause();
    // All locks and job leases expire during this time.
    tokio::time::sleep(ms(1_500)).await;
    server.resume();
    let queue = one.queue();
    for job_id in job_ids {
        let ended = async || {
            let end = queue.wait(job_id).await;
            matches!(end, Ok(JobOutcome::Done | JobOutcome::Dead { .. }))
        };
        eventually("the job has ended", TIMEOUT, ended).await;
    }
    assert_exclusive(&shop);
    let [due, retrying, running, _] = counts(&one).await;
    assert_eq!((due, retrying, running), (0, 0, 0));
    join_all(workers.map(WorkerTask::stop)).await;
}

#[on_each_server]
#[tokio::test]
async fn enqueue_on_hung_server_fails_within_5_s(backend: Backend) {
    let server = backend.start();
    let fixture = Fixture::on(&*server).await;
    let shop = Shop::new(fixture.manager());
    let _held = hold(fixture.another_manager(), 7).await;
    server.pause();
    assert_unavailable(&shop, 7).await;
    server.resume();
    // The server handles this request after the failed call's, so a job from that call would be counted.
    let locks = fixture.builder().connect().await.unwrap();
    assert_eq!(counts(&locks).await, [0; 4]);
    assert_eq!(shop.started(), [""; 0]);
}

#[on_each_server]
#[tokio::test]
async fn enqueue_on_killed_server_fails_within_5_s(backend: Backend) {
    let mut server = backend.start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    server.kill();
    assert_unavailable(&shop, 7).await;
    assert_eq!(shop.started(), [""; 0]);
    let error = within(UNAVAILABLE_WITHIN, "counting fails", locks.queue().counts())
        .await
        .unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    server.restart();
    eventually("the manager is back", TIMEOUT, async || {
        locks.queue().counts().await.is_ok()
    })
    .await;
    assert_eq!(counts(&locks).await, [0; 4]);
}

#[on_each_server]
#[tokio::test]
async fn worker_continues_after_server_pause(backend: Backend) {
    let server = backend.start();
    let fixture = Fixture::on(&*server).await;
    let (locks, shop) = (fixture.manager(), Shop::new(fixture.manager()));
    let first = shop.enqueue_retrying(7, "before", Action::Succeed).await;
    server.pause();
    let worker = shop.work(fixture.another_manager());
    // Wait for a request to time out. By then, the worker's request has timed out too.
    locks.queue().counts().await.unwrap_err();
    assert!(worker.is_running());
    server.resume();
    let queue = locks.queue();
    eventually("the job has run", TIMEOUT, async || {
        queue.get(first).await.is_ok_and(|call| call.is_none())
    })
    .await;
    let second = shop.enqueue_retrying(7, "after", Action::Succeed).await;
    until_done(locks, second).await;
    worker.stop().await;
}

#[on_each_server]
#[tokio::test]
async fn worker_started_during_outage_runs_jobs_afterwards(backend: Backend) {
    let mut server = backend.start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    server.kill();
    let worker = shop.work(&locks);
    tokio::time::sleep(ms(300)).await;
    assert!(worker.is_running());
    server.restart();
    let other = LockManager::connect(&server.url()).await.unwrap();
    let job_id = shop.with_manager(&other).enqueue_free(7, "job", Action::Succeed).await;
    until_done(&other, job_id).await;
    worker.stop().await;
}
