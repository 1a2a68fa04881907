//! A server outage: which calls wait for it to end, and what is logged.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lock_runtime::LockManager;
use lock_tests::common::ms;
use lock_tests::traces::Traces;
use lock_tests::{Backend, TIMEOUT, eventually, on_each_server, spawn};

use crate::support::{Policy, connected};

/// Returns all warnings of this process as strings, including those of other tests.
fn warnings() -> Vec<String> {
    let warnings = Traces::of_process().events(|event| event.is_warning());
    warnings.iter().map(|warning| warning.fields.to_string()).collect()
}

/// Returns the warnings that mention this test's keys or its number of leases.
fn about(leases: usize) -> Vec<String> {
    let held = format!("held_leases={leases} ");
    let mut warnings = warnings();
    warnings.retain(|text| text.contains(&held) || text.contains("flooded:"));
    warnings
}

#[on_each_server]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_logs_few_warnings_for_many_leases(backend: Backend) {
    const LEASES: usize = 300;
    Traces::of_process();
    let mut server = backend.start_durable();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    let held = (0..LEASES).map(|number| {
        let lock = locks.lock(format!("flooded:{number}")).ttl(Duration::from_secs(120));
        lock.renew_every(ms(200)).acquire()
    });
    let held = futures_util::future::join_all(held).await;
    assert!(held.iter().all(Result::is_ok));
    server.kill();
    // Each lease retries its renewal about once a second.
    let is_ongoing = |text: &&String| text.contains("still") && text.contains("failing_leases=300 ");
    eventually("a warning reports the ongoing outage", TIMEOUT, async || {
        about(LEASES).iter().any(|text| is_ongoing(&text))
    })
    .await;
    server.restart();
    eventually("a warning reports the recovery", TIMEOUT, async || {
        about(LEASES).iter().any(|text| text.contains("available again"))
    })
    .await;
    let told = about(LEASES);
    println!("{}", told.join("\n"));
    // The library must not log a warning for each lease.
    assert!(told.len() <= 6, "{} lines", told.len());
    assert!(
        told[0].contains("backend is unavailable") && !told[0].contains("lasted_ms="),
        "{}",
        told[0]
    );
}

#[on_each_server]
#[tokio::test]
async fn skip_policy_waits_for_server_restart(backend: Backend) {
    let (mut server, manager) = connected(backend).await;
    server.kill();
    let runs = Arc::new(AtomicUsize::new(0));
    let mut job = spawn({
        let runs = Arc::clone(&runs);
        async move { Policy::Skip.call(&manager, &runs).await }
    });
    let early = tokio::time::timeout(ms(500), &mut job).await;
    assert!(early.is_err(), "it gave up: {early:?}");
    server.restart();
    tokio::time::timeout(TIMEOUT, job).await.unwrap().unwrap().unwrap();
    assert_eq!(runs.load(Ordering::SeqCst), 1);
}

#[on_each_server]
#[tokio::test]
async fn wait_forever_survives_outage_and_logs_it(backend: Backend) {
    Traces::of_process();
    let (mut server, manager) = connected(backend).await;
    server.kill();
    let waiting = spawn(manager.lock("for ever").wait_forever().acquire());
    let is_ours = |text: &String| text.contains("for ever") && text.contains("acquires=1 ");
    eventually("a warning names the call", TIMEOUT, async || {
        warnings().iter().any(is_ours)
    })
    .await;
    assert!(!waiting.is_finished());
    server.restart();
    let guard = tokio::time::timeout(TIMEOUT, waiting).await.unwrap().unwrap().unwrap();
    guard.release().await.unwrap();
}

#[on_each_server]
#[tokio::test]
async fn failed_renewal_logs_warning(backend: Backend) {
    Traces::of_process();
    let (server, locks) = connected(backend).await;
    let request = locks.lock("traced renewal").ttl(ms(3_000)).renew_every(ms(200));
    let _guard = request.acquire().await.unwrap();
    server.pause();
    let is_about_renewal = |text: &String| text.contains("traced renewal") && text.contains("renew");
    eventually("a warning", TIMEOUT, async || warnings().iter().any(is_about_renewal)).await;
}
