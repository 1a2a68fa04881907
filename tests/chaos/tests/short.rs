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

    /// Asserts that there was no violation, in spite of enough load and these faults.
    fn shows_that_nothing_was_lost_in_spite_of(&self, faults: &[&str]) {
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
fn nothing_is_lost_with_one_server() {
    table_of("single", 2093).shows_that_nothing_was_lost_in_spite_of(&["flush", "kill"]);
}

#[test]
fn nothing_is_lost_behind_sentinels() {
    table_of("sentinel", 75).shows_that_nothing_was_lost_in_spite_of(&["fail-over"]);
}

#[test]
fn nothing_is_lost_in_a_cluster() {
    table_of("cluster", 125).shows_that_nothing_was_lost_in_spite_of(&["fail-over"]);
}

#[test]
fn nothing_is_lost_with_redlock_servers() {
    table_of("redlock", 1872).shows_that_nothing_was_lost_in_spite_of(&["restart", "kill"]);
}

#[test]
fn nothing_is_lost_with_a_distant_server() {
    run("--rtt 20ms --seed 2093 --seconds 9 --clients 3").shows_that_nothing_was_lost_in_spite_of(&["flush", "kill"]);
}

/// The other topologies have tests of their own for the same faults.
#[test]
fn rows_that_an_operator_blocks_cost_no_other_lease() {
    let table = run("partial --topology postgres --seconds 1");
    assert_eq!(table.number("leases lost on the broken part"), 30);
    assert_eq!(table.number("leases lost on healthy parts (must be 0)"), 0);
}

/// The program fails if a tied transaction loses an update, and also if no untied one does.
#[test]
fn only_transactions_without_a_tie_do_harm_on_postgres() {
    run("postgres --seconds 12 --pgbouncer");
}

#[test]
fn every_call_runs_at_least_once_in_its_order_and_under_its_lock_though_workers_are_killed() {
    let table = run("soak --calls 4000 --keys 200");
    assert!(
        table.number("runs that a kill cut off") >= 4,
        "too few workers were killed during a job"
    );
}
