//! A Redis user with only the permissions that the guide lists.

use lock_runtime::LockManager;
use lock_runtime::jobs::{Cancellation, JobState};
use lock_tests::RedisServer;
use lock_tests::acl::acl_rules;

use crate::functions::ship_short_delay;
use crate::support::{
    Action, Shop, WorkerTask, assert_unavailable, counts, fail, get_job, hold, id_of, ms, until_dead, until_done,
    until_postponed, waiting,
};

/// Connects as a user with only the permissions for locks and jobs.
async fn least_privileged(server: &RedisServer) -> LockManager {
    let rules = acl_rules("| jobs");
    let mut command = vec!["ACL", "SETUSER", "locker", "reset"];
    command.extend(rules);
    server.cli(&command);
    let locks = LockManager::connect(&server.url_with("locker:secret@", ""))
        .await
        .unwrap();
    // Clear the ACL log, because the optional `INFO` that is sent on connect may have been denied.
    server.cli(&["ACL", "LOG", "RESET"]);
    // So would the optional `PING` be, if the test is slow.
    server.cli(&["ACL", "SETUSER", "locker", "+ping"]);
    locks
}

#[tokio::test]
async fn permissions_from_guide_allow_every_job_operation() {
    let server = RedisServer::start();
    let locks = least_privileged(&server).await;
    let (shop, queue) = (Shop::new(&locks), locks.queue());
    let worker = WorkerTask::start(shop.worker(&locks).job_ttl(ms(500)));
    // A job is enqueued, leased, renewed and settled.
    let slow = shop.enqueue_free(1, "slow", Action::Sleep { ms: 900 }).await;
    until_done(&locks, slow).await;
    // A job is postponed because its lock is held, and another is cancelled.
    let guard = hold(&locks, 2).await;
    let late = id_of(ship_short_delay(&shop, 2, "late".into(), Action::Succeed).await);
    until_postponed(&locks, late).await;
    let waits = shop.enqueue(2, "waits", Action::Succeed).await;
    assert_eq!(queue.cancel(waits).await.unwrap(), Cancellation::Cancelled);
    for state in [JobState::Due, JobState::Retrying, JobState::Running, JobState::Dead] {
        queue.list(state, 0, 10).await.unwrap();
    }
    guard.release().await.unwrap();
    until_done(&locks, late).await;
    // A dead letter is retried, retried in bulk, and purged.
    let bad = shop.enqueue_free(3, "bad", fail()).await;
    until_dead(&locks, bad).await;
    assert!(queue.retry(bad).await.unwrap());
    until_dead(&locks, bad).await;
    worker.stop().await;
    assert_eq!(queue.retry_all().await.unwrap(), 1);
    assert_eq!(waiting(&locks).await, 1);
    let worker = shop.work(&locks);
    until_dead(&locks, bad).await;
    assert!(get_job(&locks, bad).await.cause().is_some());
    assert_eq!(queue.purge(ms(0)).await.unwrap(), 1);
    worker.stop().await;
    assert_eq!(counts(&locks).await, [0; 4]);
    let denied = server.cli(&["ACL", "LOG"]);
    assert!(denied.is_empty(), "{denied}");
}

#[tokio::test]
async fn missing_job_permissions_are_named_and_locks_still_work() {
    let server = RedisServer::start();
    let locks = least_privileged(&server).await;
    server.cli(&["ACL", "SETUSER", "locker", "-hset", "-zadd", "-hget"]);
    let shop = Shop::new(&locks);
    let guard = hold(&locks, 7).await;
    let error = assert_unavailable(&shop, 7).await;
    let text = error.to_string().to_lowercase();
    assert!(
        ["hset", "zadd", "hget"].iter().any(|command| text.contains(command)),
        "{text}"
    );
    guard.release().await.unwrap();
    hold(&locks, 7).await.release().await.unwrap();
}
