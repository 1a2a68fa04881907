//! Whatever happens to the wrapper, the next holder finds no process of the command.

use lock_test_postgres::TestDatabase;
use lock_tests::process::Piped;
use lock_tests::{Proxy, RedisServer, TIMEOUT, eventually_blocking};
use rustix::process::{Signal, kill_process_group};

use super::support::{CLI, SHORT_TTL, Stubborn, finish, pid, signal, wrapper};
use crate::support::run;

/// Checks that `event` leaves no survivor, and returns the wrapper's exit code.
async fn after(event: impl FnOnce(&mut Piped, &Stubborn, &Proxy)) -> Option<i32> {
    let server = RedisServer::start();
    let proxy = Proxy::to(&server);
    let (command, mut wrapper) = Stubborn::start(&proxy.url(), SHORT_TTL);
    event(&mut wrapper, &command, &proxy);
    assert_eq!(command.survivors(&server.url()).await, 0);
    proxy.thaw();
    wrapper.resume();
    finish(wrapper)
}

#[tokio::test(flavor = "multi_thread")]
async fn max_hold_leaves_none() {
    let server = RedisServer::start();
    let (command, wrapper) = Stubborn::start(&server.url(), "--max-hold 4s --ttl 4s");
    assert_eq!(command.survivors(&server.url()).await, 0);
    assert_eq!(finish(wrapper), Some(76));
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_wrapper_leaves_none() {
    let code = after(|wrapper, _, _| signal(wrapper.id(), Signal::KILL)).await;
    assert_eq!(code, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_group_leaves_none() {
    let code = after(|wrapper, _, _| kill_process_group(pid(wrapper.id()), Signal::KILL).unwrap()).await;
    assert_eq!(code, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_wrapper_leaves_none() {
    let code = after(|wrapper, _, _| wrapper.pause()).await;
    assert_eq!(code, Some(76));
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_leaves_none() {
    let code = after(|wrapper, _, _| signal(wrapper.id(), Signal::HUP)).await;
    assert_eq!(code, Some(129));
}

#[tokio::test(flavor = "multi_thread")]
async fn sigint_leaves_none() {
    let code = after(|wrapper, _, _| signal(wrapper.id(), Signal::INT)).await;
    assert_eq!(code, Some(130));
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_leaves_none() {
    let code = after(|wrapper, _, _| wrapper.terminate()).await;
    assert_eq!(code, Some(143));
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_to_wrapper_and_watchdog_leaves_none() {
    let code = after(|wrapper, command, _| {
        signal(command.watchdog(), Signal::TERM);
        wrapper.terminate();
    })
    .await;
    assert_eq!(code, Some(143));
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_watchdog_leaves_none() {
    let code = after(|_, command, _| signal(command.watchdog(), Signal::KILL)).await;
    assert_eq!(code, Some(76));
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_leaves_none() {
    let code = after(|_, _, proxy| proxy.freeze()).await;
    assert_eq!(code, Some(76));
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_with_stopped_watchdog_leaves_none() {
    let code = after(|_, command, proxy| {
        signal(command.watchdog(), Signal::STOP);
        proxy.freeze();
    })
    .await;
    assert_eq!(code, Some(76));
}

#[tokio::test(flavor = "multi_thread")]
async fn successful_command_leaves_no_daemon() {
    let code = after(|wrapper, _, _| drop(wrapper.child().stdin.take())).await;
    assert_eq!(code, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_wrapper_leaves_none_on_postgres() {
    let database = TestDatabase::pooled();
    let (command, wrapper) = Stubborn::start(&database.url(), SHORT_TTL);
    wrapper.pause();
    assert_eq!(command.survivors(&database.url()).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_outer_wrapper_leaves_none_of_a_nested_run() {
    let server = RedisServer::start();
    let url = server.url();
    let command = Stubborn::new();
    let script = format!("'{CLI}' run inner -- {}", command.line());
    let outer = Piped::spawn(wrapper(&url, SHORT_TTL, &script));
    command.until_running();
    signal(outer.id(), Signal::KILL);
    assert_eq!(command.survivors(&url).await, 0);
}

#[test]
fn forced_release_kills_the_command() {
    let server = RedisServer::start();
    let url = server.url();
    let (command, wrapper) = Stubborn::start(&url, SHORT_TTL);
    assert_eq!(run(&url, &["release", "job", "--yes"]).code, 0);
    eventually_blocking("the processes end", TIMEOUT, || command.alive().is_empty());
    assert_eq!(finish(wrapper), Some(76));
}

/// This limit is documented. It also shows that the other tests can see a survivor.
#[tokio::test(flavor = "multi_thread")]
async fn killing_wrapper_and_watchdog_leaves_survivors() {
    let server = RedisServer::start();
    let url = server.url();
    let (command, wrapper) = Stubborn::start(&url, SHORT_TTL);
    wrapper.pause();
    signal(command.watchdog(), Signal::KILL);
    signal(wrapper.id(), Signal::KILL);
    assert_eq!(command.survivors(&url).await, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_ends_stopped_command() {
    let code = after(|wrapper, command, _| {
        command.alive().into_iter().for_each(|id| signal(id, Signal::STOP));
        wrapper.terminate();
    })
    .await;
    assert_eq!(code, Some(143));
}
