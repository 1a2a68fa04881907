//! Runs the examples as a user would, both in memory and against a server.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails"
)]

use std::process::{Command, Output};

use lock_tests::RedisServer;

const QUICKSTART: &str = env!("CARGO_BIN_EXE_quickstart");
const NIGHTLY: &str = env!("CARGO_BIN_EXE_nightly");
const TRANSFER: &str = env!("CARGO_BIN_EXE_transfer");
const PROJECTOR: &str = env!("CARGO_BIN_EXE_projector");

/// Runs an example and returns its output. Panics with the output if the example fails.
fn output_of(program: &str, lock_url: Option<&str>) -> String {
    let mut command = Command::new(program);
    command.env_remove("LOCK_URL");
    if let Some(url) = lock_url {
        command.env("LOCK_URL", url);
    }
    let Output { status, stdout, stderr } = command.output().unwrap();
    let printed = String::from_utf8(stdout).unwrap() + &String::from_utf8(stderr).unwrap();
    assert!(status.success(), "{program} ended with {status}:\n{printed}");
    printed
}

fn count(text: &str, part: &str) -> usize {
    text.matches(part).count()
}

/// The example checks the locks' behaviour itself, so this only checks the output.
fn assert_quickstart_output(printed: &str) {
    for part in [
        "1. on_conflict",
        "2. on_conflict",
        "3. on_conflict",
        "4. on_conflict",
        "has planned the route to Kiel",
        "5. A lease is lost",
        "6. A holder sleeps",
    ] {
        assert_eq!(count(printed, part), 1, "{part}\n{printed}");
    }
    assert_eq!(count(printed, "others that pack it now: 0"), 1 + 3 + 1, "{printed}");
    assert_eq!(count(printed, "others that pack it now"), 1 + 3 + 1, "{printed}");
    assert_eq!(count(printed, "gets an error: lock `order:42` is held"), 2, "{printed}");
    assert_eq!(count(printed, "returned None"), 2, "{printed}");
    assert_eq!(count(printed, "puts the goods of order 43 back"), 1, "{printed}");
    assert_eq!(
        count(printed, "has lost its lease, writes with fencing token"),
        1,
        "{printed}"
    );
    assert_eq!(count(printed, ": refused"), 1, "{printed}");
    assert!(printed.trim_end().ends_with("All as it should be."), "{printed}");
}

#[test]
fn quickstart_runs_in_memory() {
    assert_quickstart_output(&output_of(QUICKSTART, None));
}

#[test]
fn quickstart_runs_on_stock_redis() {
    let server = RedisServer::start_stock();
    assert_quickstart_output(&output_of(QUICKSTART, Some(&server.url())));
}

fn assert_one_report_for_two_replicas(printed: &str) {
    assert_eq!(count(printed, "begins the report"), 2, "{printed}");
    assert_eq!(count(printed, "has written the report"), 1, "{printed}");
    assert_eq!(count(printed, "knows that the report has 90 rows"), 2, "{printed}");
}

#[test]
fn nightly_writes_one_report_in_memory() {
    assert_one_report_for_two_replicas(&output_of(NIGHTLY, None));
}

#[test]
fn nightly_writes_one_report_on_redis() {
    let server = RedisServer::start();
    assert_one_report_for_two_replicas(&output_of(NIGHTLY, Some(&server.url())));
}

#[test]
fn transfer_loses_no_money() {
    let server = RedisServer::start_stock();
    for url in [None, Some(&*server.url())] {
        let printed = output_of(TRANSFER, url);
        assert!(count(&printed, "moves 30 from") > 5, "{printed}");
        assert_eq!(count(&printed, "which is 300 together"), 1, "{printed}");
    }
}

#[test]
fn projector_finishes_report_across_leader_changes() {
    let server = RedisServer::start_stock();
    for url in [None, Some(server.url())] {
        let printed = output_of(PROJECTOR, url.as_deref());
        assert_eq!(count(&printed, "the report has 9 rows"), 1, "{printed}");
        assert_eq!(count(&printed, "stops; another one leads"), 2, "{printed}");
    }
}

#[test]
fn example_reports_error_when_server_is_down() {
    let mut server = RedisServer::start();
    let url = server.url();
    server.kill();
    let output = Command::new(QUICKSTART).env("LOCK_URL", url).output().unwrap();
    assert!(!output.status.success());
    let printed = String::from_utf8(output.stderr).unwrap();
    assert!(printed.contains("This went wrong"), "{printed}");
}
