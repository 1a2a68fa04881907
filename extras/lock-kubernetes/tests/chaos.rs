//! Five processes contend for Leases while they are killed and paused and the API server restarts.
//! Their clocks differ by up to 2.5 hours, and two of them have a 40 ms round-trip time.
//!
//! `LOCK_TESTS_SECONDS` sets the duration. `cargo xtask kubernetes --minutes 10` sets that variable.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails"
)]

use std::env;
use std::time::{Duration, Instant, UNIX_EPOCH};

use lock_kubernetes::LeaseStore;
use lock_runtime::LockManager;
use lock_tests::kubernetes::ApiServer;
use lock_tests::process::{self, Owned};
use lock_tests::{Proxy, contest, eventually_blocking};

/// The clock offset of each process, in seconds. A clock that is an hour behind would reject the
/// server's certificate as not yet valid.
const CLOCK_OFFSETS: [i64; 5] = [-1_800, 1_800, 0, 3_600, 7_200];

fn main() {
    match &env::args().skip(1).collect::<Vec<_>>()[..] {
        [role, log, time] if role == "contend" => contend(log, time.parse().unwrap()),
        _ => supervise(),
    }
}

fn unix_time() -> i64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs().try_into().unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn contend(log: &str, expected_time: i64) {
    assert!((unix_time() - expected_time).abs() < 300, "the clock is not shifted");
    let store = LeaseStore::new(
        kube::Client::try_default().await.unwrap(),
        kube::Client::send,
        "default",
    );
    contest::contend(
        LockManager::builder().store(store).connect().await.unwrap(),
        log.as_ref(),
    )
    .await;
}

fn supervise() {
    let duration = Duration::from_secs(env::var("LOCK_TESTS_SECONDS").map_or(20, |text| text.parse().unwrap()));
    let faketime = env::var_os("LOCK_TESTS_FAKETIME").expect("run `cargo xtask kubernetes`");
    let mut server = ApiServer::start();
    let proxy = Proxy::with_rtt(server.port(), Duration::from_millis(40));
    let token = server.account_for_leases();
    let configs = [server.port(), proxy.port()].map(|port| server.config(port, "default", Some(&token)));
    let log = tempfile::NamedTempFile::new().unwrap();
    let start = |number: usize| {
        let offset = CLOCK_OFFSETS[number];
        let mut command = process::command(env::current_exe().unwrap());
        command
            .arg("contend")
            .arg(log.path())
            .arg((unix_time() + offset).to_string());
        command
            .env("KUBECONFIG", &configs[number % 2])
            .env("LD_PRELOAD", &faketime);
        command
            .env("FAKETIME", format!("{offset:+}"))
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        Owned::spawn(command)
    };
    let leases = || contest::check(&std::fs::read_to_string(log.path()).unwrap()).unwrap();
    let until_progress = || {
        let before = leases();
        eventually_blocking("more leases", Duration::from_secs(60), || leases() > before + 10);
    };

    let mut processes = [0, 1, 2, 3, 4].map(start);
    let (started, mut faults) = (Instant::now(), 0);
    while started.elapsed() < duration || faults < 3 {
        until_progress();
        assert!(processes.iter_mut().all(|process| process.ended().is_none()));
        match faults % 12 {
            2 => server.restart(),
            8 => proxy.cut(),
            _ => contest::disturb(&mut processes, start),
        }
        faults += 1;
    }
    until_progress();
    println!(
        "{} leases and {faults} faults in {:.0?}: no overlap, no fencing token out of order",
        leases(),
        started.elapsed()
    );
}
