//! Only one waiter per process sends requests to Redis.

use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::RedisServer;

use crate::support::{LONG, hold, start_waiter, until_queued};

/// What is looked at.
const WINDOW: Duration = Duration::from_secs(1);

/// How many scripts the server ran since this was asked last. (It is asked over another connection,
/// by other commands.)
fn scripts(server: &RedisServer) -> u64 {
    let stats = server.cli(&["INFO", "commandstats"]);
    server.cli(&["CONFIG", "RESETSTAT"]);
    let calls = |line: &str| {
        let rest = line.strip_prefix("cmdstat_eval")?;
        let rest = rest.split_once("calls=")?.1;
        rest.split(',').next()?.parse::<u64>().ok()
    };
    stats.lines().filter_map(calls).sum()
}

/// The scripts that so many waiters cost, from before they come until they have waited for a while.
async fn cost(server: &RedisServer, locks: &LockManager, waiters: usize, seldom: bool) -> u64 {
    scripts(server);
    let request = || {
        if seldom {
            request(locks)
        } else {
            locks.lock("job").ttl(LONG).wait(LONG)
        }
    };
    let waiters: Vec<_> = (0..waiters).map(|_| start_waiter(request())).collect();
    until_queued(server, 1).await;
    tokio::time::sleep(WINDOW).await;
    let scripts = scripts(server);
    drop(waiters);
    until_queued(server, 0).await;
    scripts
}

#[tokio::test]
async fn script_count_does_not_grow_with_waiters() {
    let server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let holder = LockManager::connect(&server.url()).await.unwrap();
    let _guard = hold(&holder).await;
    for seldom in [true, false] {
        let one = cost(&server, &locks, 5, seldom).await;
        let many = cost(&server, &locks, 500, seldom).await;
        println!("scripts in {WINDOW:?}: {one} with 5 waiters, {many} with 500 (re-checks seldom: {seldom})");
        // By default one waiter looks again each 20 to 500 ms.
        assert!(many <= one + 60, "{one} scripts with 5 waiters, {many} with 500");
    }
}

#[tokio::test]
async fn scripts_per_acquire_stay_bounded_under_contention() {
    let server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    for hand_off in [false, true] {
        let locks = if hand_off {
            locks.clone()
        } else {
            LockManager::builder()
                .url(server.url())
                .hand_off(false)
                .connect()
                .await
                .unwrap()
        };
        scripts(&server);
        let calls = (0..400).map(|_| async { locks.lock("job").ttl(LONG).wait(LONG).run(async {}).await.unwrap() });
        futures_util::future::join_all(calls).await;
        let scripts = scripts(&server);
        println!("{scripts} scripts for 400 turns, hand-off: {hand_off}");
        let most = if hand_off { 200 } else { 400 * 4 };
        assert!(scripts <= most, "{scripts} scripts for 400 turns, hand-off: {hand_off}");
    }
}

#[tokio::test]
async fn uncontended_call_does_not_write_to_wait_queue() {
    let server = RedisServer::start();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    // Until the scripts are known, and the connections are there.
    for _ in 0..10 {
        locks.lock("job").ttl(LONG).run(async {}).await.unwrap();
    }
    scripts(&server);
    for _ in 0..10 {
        locks.lock("job").ttl(LONG).run(async {}).await.unwrap();
    }
    let stats = server.cli(&["INFO", "commandstats"]);
    // The script of a release only looks for a waiter.
    assert!(stats.contains("cmdstat_zrange:"), "{stats}");
    assert!(
        !stats.contains("cmdstat_zadd:") && !stats.contains("cmdstat_zrem:"),
        "{stats}"
    );
}
