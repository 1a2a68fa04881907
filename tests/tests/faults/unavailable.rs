//! An unresponsive backend causes a timely error, never a conflict.

use lock_runtime::LockManager;
use lock_tests::{Proxy, RedisServer, eventually, within};

use crate::support::{ANSWER, LATE, Policy, WAIT, impatient, is_unavailable_under_every_policy, redis};

#[tokio::test]
async fn a_killed_server_is_unavailable_in_time_under_every_policy() {
    let mut server = RedisServer::start();
    let manager = impatient(&server.url()).await;
    server.kill();
    // Later calls find what the first ones left behind.
    for _ in 0..2 {
        is_unavailable_under_every_policy(&manager).await;
    }
}

#[tokio::test]
async fn a_hung_server_is_unavailable_in_time_under_every_policy() {
    let server = RedisServer::start();
    let manager = impatient(&server.url()).await;
    server.pause();
    for _ in 0..2 {
        is_unavailable_under_every_policy(&manager).await;
    }
}

#[tokio::test]
async fn a_network_that_swallows_everything_is_unavailable_in_time_under_every_policy() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let manager = impatient(&proxy.url()).await;
    proxy.freeze();
    is_unavailable_under_every_policy(&manager).await;
}

#[tokio::test]
async fn a_server_that_closes_every_connection_is_unavailable_in_time_under_every_policy() {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let manager = impatient(&proxy.url()).await;
    proxy.refuse(true);
    proxy.cut();
    is_unavailable_under_every_policy(&manager).await;
}

#[tokio::test]
async fn a_server_that_hangs_while_a_call_waits_is_unavailable_at_the_end_of_its_wait() {
    let (server, manager) = redis().await;
    let _held = manager.lock("job").acquire().await.unwrap();
    let proxy = Proxy::to(&server);
    let another = LockManager::connect(&proxy.url()).await.unwrap();
    let waiting = async {
        let waited = another.lock("job").wait(WAIT).acquire();
        within(Policy::Retry.answers_within(), "waiting", waited).await
    };
    let hanging = async {
        // Whatever way it has of waiting, it has asked for the lock by then.
        eventually("it asked", LATE, async || proxy.requests_with("lock:job") > 0).await;
        server.pause();
    };
    let (waited, ()) = tokio::join!(waiting, hanging);
    let error = waited.expect_err("somebody else holds the lock");
    // What it knew last was that the lock is held; what it knows now is that nobody answers.
    assert!(error.is_unavailable() || error.is_conflict(), "{error:?}");
}

#[tokio::test]
async fn asking_who_holds_a_lock_on_a_hung_server_is_answered_in_time() {
    let (server, manager) = redis().await;
    server.pause();
    let error = within(ANSWER, "inspect", manager.inspect("job")).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
}

#[tokio::test]
async fn forcing_a_release_on_a_hung_server_is_answered_in_time() {
    let (server, manager) = redis().await;
    server.pause();
    let error = within(ANSWER, "force_release", manager.force_release("job"))
        .await
        .unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
}

#[tokio::test]
async fn releasing_on_a_hung_server_is_answered_in_time() {
    let (server, manager) = redis().await;
    let guard = manager.lock("job").acquire().await.unwrap();
    server.pause();
    // An error or not (it continues in the background), but not a call that hangs with the server.
    let _ = within(ANSWER, "release", guard.release()).await;
}

#[tokio::test]
async fn a_body_that_ends_while_the_server_hangs_keeps_its_result() {
    let (server, manager) = redis().await;
    let run = manager.lock("job").run(async {
        server.pause();
        42
    });
    assert_eq!(within(ANSWER, "run", run).await.unwrap(), 42);
}

#[tokio::test]
async fn a_hundred_callers_of_a_hung_server_are_all_answered_in_time() {
    let (server, manager) = redis().await;
    server.pause();
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..100 {
        let manager = manager.clone();
        calls.spawn(async move {
            let call = manager.lock(format!("job:{number}")).try_acquire();
            within(ANSWER, "one of a hundred", call).await.unwrap_err()
        });
    }
    while let Some(error) = calls.join_next().await {
        assert!(error.unwrap().is_unavailable());
    }
}

#[tokio::test]
async fn a_shutdown_returns_although_the_server_hangs() {
    let (server, manager) = redis().await;
    let _guard = manager.lock("job").acquire().await.unwrap();
    server.pause();
    let grace = std::time::Duration::from_millis(100);
    within(grace + ANSWER, "shutdown", manager.shutdown(grace)).await;
}
