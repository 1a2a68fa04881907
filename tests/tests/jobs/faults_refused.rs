//! A server that rejects requests: enqueuing fails as unavailable, and running jobs can still be
//! settled.

use lock_runtime::LockManager;
use lock_runtime::jobs::FailureReason;
use lock_tests::server::unused_port;
use lock_tests::{Fixture, RedisServer, TIMEOUT, eventually};

use crate::support::{
    Action, Shop, WorkerTask, assert_unavailable, counts, fail, hold, ms, until_dead, until_done, until_postponed,
    waiting,
};

fn exhaust_memory(server: &RedisServer) {
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    assert!(server.try_cli(&["SET", "a", "b"]).unwrap_err().contains("OOM"));
}

fn restore_memory(server: &RedisServer) {
    server.cli(&["CONFIG", "SET", "maxmemory", "0"]);
}

#[tokio::test]
async fn storing_is_unavailable_when_the_server_is_out_of_memory_and_nothing_is_stored() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let _held = hold(fixture.another_manager(), 7).await;
    exhaust_memory(server);
    assert_unavailable(&shop, 7).await;
    restore_memory(server);
    assert_eq!(counts(fixture.manager()).await, [0; 4]);
    shop.enqueue(7, "stored", Action::Succeed).await;
    assert_eq!(counts(fixture.manager()).await, [0, 1, 0, 0]);
}

#[tokio::test]
async fn a_server_that_refuses_the_storing_itself_is_unavailable() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let _held = hold(fixture.another_manager(), 7).await;
    // The lock may be asked for; what may not be written are the keys of the queue.
    let command = "ACL SETUSER default reset on nopass ~lock:order:* ~lock:distributed-lock:fence* &* +@all";
    server.cli(&command.split(' ').collect::<Vec<_>>());
    let locks = fixture.builder().connect().await.unwrap();
    assert_unavailable(&shop.with_manager(&locks), 7).await;
}

#[tokio::test]
async fn a_call_that_runs_keeps_its_claim_when_the_server_is_out_of_memory() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let ticket = shop.enqueue_retrying(7, "slow", Action::Gate).await;
    // It is kept also on a machine that is paused for a second.
    let lease = ms(1_500);
    let one = WorkerTask::start(shop.worker(fixture.manager()).job_ttl(lease));
    shop.until_running(1).await;
    exhaust_memory(server);
    let two = WorkerTask::start(shop.worker(fixture.another_manager()).job_ttl(lease));
    let claimed = async || {
        let job = fixture.manager().queue().get(ticket).await.unwrap().unwrap();
        assert_eq!((job.worker(), job.attempts_made()), (Some("one"), 0));
        job.lease_expires_at().unwrap()
    };
    // Kept for longer than one lease.
    let end = claimed().await + 2 * lease;
    eventually("it is kept", TIMEOUT, async || claimed().await > end).await;
    shop.open_gate(1);
    until_done(fixture.manager(), ticket).await;
    assert_eq!(shop.runs("slow"), 1);
    restore_memory(server);
    one.stop().await;
    two.stop().await;
}

#[tokio::test]
async fn waiting_calls_run_when_the_server_has_memory_again() {
    let fixture = Fixture::redis().await;
    let (server, shop) = (fixture.server().unwrap(), Shop::new(fixture.manager()));
    let good = shop.enqueue_retrying(7, "good", Action::Succeed).await;
    let bad = shop.enqueue_free(8, "bad", fail()).await;
    exhaust_memory(server);
    let worker = shop.work(fixture.manager());
    assert_unavailable(&shop, 9).await;
    until_postponed(fixture.manager(), bad).await;
    assert_eq!(shop.started(), [""; 0]);
    restore_memory(server);
    let ended = async || waiting(fixture.another_manager()).await == 0;
    eventually("both have ended", TIMEOUT, ended).await;
    until_done(fixture.manager(), good).await;
    // The outage has not used its only attempt.
    assert_eq!(
        until_dead(fixture.manager(), bad).await.cause(),
        Some(FailureReason::Failed)
    );
    worker.stop().await;
}

#[tokio::test]
async fn a_server_that_is_a_replica_now_is_unavailable_and_runs_the_calls_when_it_is_none() {
    let server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let shop = Shop::new(&locks);
    let ticket = shop.enqueue_retrying(7, "job", Action::Succeed).await;
    server.cli(&["REPLICAOF", "127.0.0.1", &unused_port().to_string()]);
    let worker = shop.work(&locks);
    assert_unavailable(&shop, 9).await;
    assert_eq!(shop.started(), [""; 0]);
    server.cli(&["REPLICAOF", "NO", "ONE"]);
    let queue = locks.queue();
    eventually("the call has run", TIMEOUT, async || {
        queue.get(ticket).await.is_ok_and(|job| job.is_none())
    })
    .await;
    until_done(&locks, ticket).await;
    worker.stop().await;
}
