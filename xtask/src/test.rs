//! `cargo xtask test`: every test of the workspace, once; with `--server`, those that depend on the server.

use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::{Result, anyhow};

use crate::shell::Shell;
use crate::summary::Summary;
use crate::{packages, servers};

/// The test programs that mostly wait, for a ttl or for a server: all others run beside them.
const WAITING: [&str; 5] = ["behaviour", "contention", "faults", "queue", "topologies"];

/// The test programs that run on every backend.
const BACKEND_SUITES: [&str; 4] = ["behaviour", "contention", "queue", "faults"];

/// Runs all tests.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn run(shell: &Shell) -> Result<()> {
    let missing = packages::missing(shell, packages::ALL);
    println!("cargo xtask test: every test of the workspace, doctests and examples included, without retries");
    println!("  1. {}", missing.describe());
    println!("  2. cargo test --workspace --no-fail-fast, as two halves side by side");
    missing.provide(shell)?;
    let start = Instant::now();
    shell.run(&mut shell.cargo(["test", "--workspace", "--no-run"]))?;
    let (mut waiting, beside) = (half(shell, "in"), half(shell, "out"));
    // Without the documentation's tests, which the other half has.
    waiting.args(["--lib", "--bins", "--tests"]);
    let mut summary = Summary::default();
    let (first, second) = thread::scope(|scope| {
        let second = scope.spawn(|| shell.collect(with_threads(beside)));
        let first = shell.run_and_look(&mut with_threads(waiting), |line| summary.look(line));
        (first, second.join())
    });
    let (output, second) = second.map_err(|_| anyhow!("the second half of the tests panicked"))?;
    println!("{output}");
    output.lines().for_each(|line| summary.look(line));
    println!("\n{summary}, after {:.0?}", start.elapsed());
    first.and(second)
}

/// The test programs that are `in` [`WAITING`], or `out` of it. By a runner: with another choice of packages or programs,
/// cargo would build the libraries anew, with other features.
fn half(shell: &Shell, which: &str) -> Command {
    let runner = shell.root().join("xtask/src/run-half.sh");
    let runner = format!(
        "target.'cfg(all())'.runner = [{runner:?}, '{which}', '{}']",
        WAITING.join(" ")
    );
    shell.cargo(["test", "--workspace", "--no-fail-fast", "--config", &runner])
}

/// Runs the tests whose outcome depends on the server, on one of `servers::names()`.
///
/// # Errors
/// When the server cannot be had, or anything fails.
pub(crate) fn run_on(shell: &Shell, server: &str) -> Result<()> {
    let (program, lacks) = servers::provide(shell, server)?;
    let mut command = shell.cargo(["test", "--package", "lock-tests", "--no-fail-fast"]);
    for suite in BACKEND_SUITES {
        command.args(["--test", suite]);
    }
    command.env("LOCK_TESTS_BACKENDS", "redis");
    command.env("REDIS_SERVER", program).arg("--");
    for test in lacks {
        command.args(["--skip", test]);
    }
    let mut summary = Summary::default();
    let ended = shell.run_and_look(&mut with_threads(command), |line| summary.look(line));
    println!("\n{summary}");
    ended
}

/// Runs the tests of every backend on PostgreSQL behind PgBouncer.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn behind_pgbouncer(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[packages::REDIS, packages::POSTGRES].concat()).provide(shell)?;
    let mut command = shell.cargo(["test", "--workspace", "--no-fail-fast"]);
    command.args(BACKEND_SUITES.iter().flat_map(|suite| ["--test", suite]));
    command.env("LOCK_TESTS_BACKENDS", "pgbouncer");
    shell.run(&mut with_threads(command))
}

/// More threads than processors.
fn with_threads(mut command: Command) -> Command {
    if std::env::var_os("RUST_TEST_THREADS").is_none() {
        command.env("RUST_TEST_THREADS", "4");
    }
    command
}
