//! Only one waiter per process sends requests to Redis.

use std::time::Duration;

use lock_runtime::LockRequest;
use lock_tests::{Fixture, RedisServer, TIMEOUT, eventually};

use crate::support::{LONG, connect, hold, manager, polling_request, request, start_waiter, until_queued};

/// The period in which scripts are counted.
const WINDOW: Duration = Duration::from_secs(1);

/// Returns how many scripts the server has run since the last call, and resets the count.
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

/// Starts `waiters` calls, and returns how many scripts the server runs until they have waited for
/// [`WINDOW`].
async fn cost(server: &RedisServer, waiters: usize, request: &LockRequest) -> u64 {
    scripts(server);
    let waiters: Vec<_> = (0..waiters).map(|_| start_waiter(request.clone())).collect();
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
    let locks = connect(&server).await;
    let holder = connect(&server).await;
    let _guard = hold(&holder).await;
    for request in [request(&locks), polling_request(&locks)] {
        let one = cost(&server, 5, &request).await;
        let many = cost(&server, 500, &request).await;
        // With the default backoff, one waiter polls every 20 to 500 ms.
        assert!(many <= one + 60, "{one} scripts with 5 waiters, {many} with 500");
    }
}

#[tokio::test]
async fn scripts_per_acquire_stay_bounded_under_contention() {
    let fixture = Fixture::redis().await;
    for (hand_off, limit) in [(false, 400 * 4), (true, 200)] {
        let (locks, server) = (manager(&fixture, hand_off).await, fixture.server().unwrap());
        scripts(server);
        let calls = (0..400).map(|_| polling_request(&locks).run(async {}));
        futures_util::future::try_join_all(calls).await.unwrap();
        let scripts = scripts(server);
        assert!(
            scripts <= limit,
            "{scripts} scripts for 400 calls, hand-off: {hand_off}"
        );
    }
}

#[tokio::test]
async fn uncontended_call_does_not_use_wait_queue() {
    let server = RedisServer::start();
    let locks = connect(&server).await;
    // The first calls load the scripts. And if a busy machine stretches a hold to 100 ms, its
    // release looks for waiters.
    eventually("ten calls without the wait queue", TIMEOUT, async || {
        scripts(&server);
        for _ in 0..10 {
            locks.lock("job").ttl(LONG).run(async {}).await.unwrap();
        }
        let stats = server.cli(&["INFO", "commandstats"]);
        stats.contains("cmdstat_del:") && !stats.contains("cmdstat_z")
    })
    .await;
}
