//! `on_conflict = "replace"` with lost messages, outages and a killed caller.

use lock_runtime::{LockManager, LostReason};
use lock_tests::chat::{Chat, assert_replaced};
use lock_tests::common::{LONG, ms};
use lock_tests::process::{self, Piped};
use lock_tests::{Backend, Proxy, TIMEOUT, eventually, on_each_server, until_waited_for, within};

use crate::support::connected;

#[on_each_server]
#[tokio::test]
async fn body_is_replaced_without_notifications(backend: Backend) {
    let (server, other) = connected(backend).await;
    let proxy = Proxy::to(&*server);
    proxy.swallow_notifications();
    let deaf = LockManager::connect(proxy.url()).await.unwrap();
    let chat = Chat::default();
    let older = chat.begin(&deaf, 1).await;
    let _newer = chat.spawn(&other, 2);
    within(ms(2_000), "the poll", assert_replaced(older)).await;
    chat.until("2 begins").await;
}

#[on_each_server]
#[tokio::test]
async fn outage_replaces_nobody(backend: Backend) {
    let (server, other) = connected(backend).await;
    let proxy = Proxy::to(&*server);
    let locks = LockManager::connect(proxy.url()).await.unwrap();
    let chat = Chat::default();
    let running = chat.begin(&locks, 1).await;
    proxy.refuse(true);
    proxy.cut();
    let builder = LockManager::builder().url(proxy.url()).outage_timeout(ms(1_500));
    let error = chat.answer(&builder.connect_lazy().unwrap(), 2).await.unwrap_err();
    assert!(error.is_unavailable() && !error.is_replaced(), "{error}");
    assert!(!running.is_finished());
    proxy.refuse(false);
    let _newer = chat.begin(&other, 3).await;
    assert_replaced(running).await;
    assert_eq!(chat.events(), "1 begins, 1 ends, 3 begins");
}

#[on_each_server]
#[tokio::test]
async fn call_that_was_cut_off_does_not_run_after_a_newer_one(backend: Backend) {
    let (server, other) = connected(backend).await;
    let proxy = Proxy::to(&*server);
    proxy.refuse(true);
    let cut_off = LockManager::connect_lazy(proxy.url()).unwrap();
    let chat = Chat::default();
    let older = chat.spawn(&cut_off, 1);
    eventually("it tries", TIMEOUT, async || proxy.refused() > 0).await;
    chat.finish();
    chat.answer(&other, 2).await.unwrap();
    proxy.refuse(false);
    assert_replaced(older).await;
    assert_eq!(chat.events(), "2 begins, 2 ends");
}

#[on_each_server]
#[tokio::test]
async fn waiter_that_has_missed_a_newer_call_does_not_run_after_it(backend: Backend) {
    let (server, other) = connected(backend).await;
    let chat = Chat::default();
    let guard = other.lock("chat").ttl(LONG).acquire().await.unwrap();
    let locks = LockManager::connect(server.url()).await.unwrap();
    // The call is not polled after this, so only its look under the lock can find the newer one.
    let mut older = Box::pin(chat.answer(&locks, 1));
    lock_tests::poll_until(older.as_mut(), until_waited_for(&other, "chat")).await;
    let newer = chat.spawn(&other, 2);
    let has_two_waiters = async || server.waiters("lock:chat") == 2 || newer.is_finished();
    eventually("both wait", TIMEOUT, has_two_waiters).await;
    guard.release().await.unwrap();
    chat.finish();
    assert!(older.await.unwrap_err().is_replaced());
    assert_eq!(newer.await.unwrap().unwrap(), 2);
    assert_eq!(chat.events(), "2 begins, 2 ends");
}

#[on_each_server]
#[tokio::test]
async fn waiter_does_not_run_if_server_has_forgotten_the_order(backend: Backend) {
    let (server, locks) = connected(backend).await;
    let chat = Chat::default();
    let _guard = locks.lock("chat").ttl(LONG).acquire().await.unwrap();
    let other = LockManager::connect(server.url()).await.unwrap();
    let waiter = chat.spawn(&other, 1);
    until_waited_for(&locks, "chat").await;
    server.clear();
    let error = within(TIMEOUT, "the call", waiter).await.unwrap().unwrap_err();
    assert_eq!(error.lost_reason(), Some(LostReason::Missing), "{error}");
}

#[on_each_server]
#[tokio::test]
async fn next_call_runs_after_the_newest_was_killed(backend: Backend) {
    let (server, locks) = connected(backend).await;
    let chat = Chat::default();
    let older = chat.begin(&locks, 1).await;
    let mut command = process::command(env!("CARGO_BIN_EXE_test-child"));
    command.args(["replace", &server.url()]);
    let mut child = Piped::spawn(command);
    assert_replaced(older).await;
    assert_eq!(child.line(), "begins");
    drop(child);
    let _newest = chat.begin(&locks, 3).await;
    assert_eq!(chat.events(), "1 begins, 1 ends, 3 begins");
}
