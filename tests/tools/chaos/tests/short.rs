//! A short run for each topology. It must inject faults, and find no violation.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

use std::process::Command;
use std::sync::{Mutex, PoisonError};

/// Serializes the tests, because each has up to nine servers and several clients.
static ALONE: Mutex<()> = Mutex::new(());

/// Runs for a few seconds. The seed decides which faults come first.
fn table_of(topology: &str, seed: u32) -> Table {
    run(&format!(
        "--topology {topology} --seed {seed} --seconds 9 --clients 3 --tasks 6"
    ))
}

/// Runs the program, which must succeed.
fn run(arguments: &str) -> Table {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let output = Command::new(env!("CARGO_BIN_EXE_lock-chaos"))
        .args(arguments.split(' '))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    println!("{text}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{}", output.status);
    Table(text)
}

/// What the program printed.
struct Table(String);

impl Table {
    /// The value of this row.
    fn row(&self, name: &str) -> &str {
        let row = self.0.lines().find_map(|line| line.strip_prefix(name));
        row.unwrap_or_else(|| panic!("no row `{name}`")).trim_start()
    }

    /// The number at the beginning of a row.
    fn number(&self, name: &str) -> u64 {
        let row = self.row(name);
        let digits: String = row.chars().take_while(char::is_ascii_digit).collect();
        digits.parse().unwrap_or_else(|_| panic!("no number: `{name}` {row}"))
    }

    /// Asserts that the run had enough load and these faults, and found no violation.
    fn assert_safe_despite(&self, faults: &[&str]) {
        for name in [
            "fences given twice (must be 0)",
            "fences that went back (must be 0)",
            "lost updates (must be 0)",
            "keys left over (must be 0)",
            "clients that crashed (must be 0)",
            "errors of another kind (must be 0)",
        ] {
            assert_eq!(self.number(name), 0, "{name}");
        }
        for name in ["acquisitions", "updates"] {
            assert!(self.number(name) > 50, "too few {name} to show anything");
        }
        let happened = self.row("faults");
        for fault in faults.iter().chain(&["kill a client", "pause a client"]) {
            assert!(happened.contains(&format!("{fault} ")), "no `{fault}` among {happened}");
        }
    }
}

#[test]
fn single_server_loses_no_update() {
    table_of("single", 2093).assert_safe_despite(&["flush", "kill"]);
}

#[test]
fn sentinel_loses_no_update() {
    table_of("sentinel", 401).assert_safe_despite(&["fail-over"]);
}

#[test]
fn cluster_loses_no_update() {
    table_of("cluster", 3).assert_safe_despite(&["fail-over"]);
}

#[test]
fn sentinel_partition_loses_no_job() {
    assert_partition_loses_no_job("sentinel");
}

#[test]
fn cluster_partition_loses_no_job() {
    assert_partition_loses_no_job("cluster");
}

/// With this seed, the partition comes first, cuts the replica's link, and lasts several seconds.
fn assert_partition_loses_no_job(topology: &str) {
    let table = run(&format!(
        "--topology {topology} --faults partition,lag --seed 688 --seconds 20 --clients 3 --tasks 6"
    ));
    table.assert_safe_despite(&["partition"]);
    assert!(table.number("jobs confirmed and checked") > 50);
    assert_eq!(table.number("jobs lost with an excuse"), 0);
    assert_eq!(table.number("jobs lost (must be 0)"), 0);
}

#[test]
fn redlock_loses_no_update() {
    table_of("redlock", 1872).assert_safe_despite(&["restart", "kill"]);
}

#[test]
fn distant_server_loses_no_update() {
    run("--rtt 20ms --seed 2093 --seconds 9 --clients 3").assert_safe_despite(&["flush", "kill"]);
}

/// Partial faults on Cluster and Redlock have separate tests.
#[test]
fn blocked_rows_do_not_affect_other_leases() {
    let table = run("partial --topology postgres --seconds 1");
    assert_eq!(table.number("leases lost on the broken part"), 30);
    assert_eq!(table.number("leases lost on healthy parts (must be 0)"), 0);
}

/// The run fails if a tied transaction loses an update, or if no untied transaction loses one.
#[test]
fn only_untied_transactions_lose_updates_on_postgres() {
    run("postgres --seconds 12 --pgbouncer");
}

#[test]
fn jobs_run_in_order_despite_killed_workers() {
    // On a busy machine, any job can be late.
    let table = run("soak --calls 4000 --keys 200 --max-lateness 1h");
    assert!(
        table.number("runs that a kill cut off") >= 4,
        "too few workers were killed during a job"
    );
    assert_eq!(table.number("resumed lists, their jobs in doubt"), 3);
}
