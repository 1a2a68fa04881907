//! `cargo xtask test`: the tests of the workspace, once; with `--server`, those that depend on the
//! server.

use std::process::Command;

use anyhow::Result;
use lock_test_postgres::SharedServer;

use crate::packages;
use crate::servers::{self, Kind};
use crate::shell::Shell;

/// The same for every run: with other packages, cargo would build the libraries again with other
/// features. The models do not link the library, and Kubernetes and etcd need servers of their own,
/// so they are steps of `cargo xtask ci`.
const PACKAGES: [&str; 4] = [
    "--workspace",
    "--exclude=lock-models",
    "--exclude=lock-kubernetes",
    "--exclude=lock-etcd",
];

/// The test programs that run on every backend.
const BACKEND_SUITES: [&str; 4] = ["behaviour", "contention", "jobs", "faults"];

/// The tests mostly wait, for a ttl or for a server. `.cargo/nextest.toml` has the same number.
const THREADS: &str = "12";

/// Runs the tests.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn run(shell: &Shell) -> Result<()> {
    let missing = packages::missing(shell, packages::ALL);
    println!("cargo xtask test: the tests of the workspace, doctests and examples included, without retries");
    println!("  `cargo xtask ui` runs the compile-fail tests, `cargo xtask kubernetes` and `etcd` those of the stores");
    println!("  {}", missing.describe());
    missing.provide(shell)?;
    let has_nextest = shell.succeeds(&mut shell.cargo(["nextest", "--version"]));
    let postgres = SharedServer::start();
    if !has_nextest {
        println!("  cargo-nextest is not installed, so one test program runs after the other");
        return shell.run(cargo_test(shell).envs(postgres.environment()));
    }
    let mut nextest = shell.cargo(["nextest", "run", "--config-file", ".cargo/nextest.toml"]);
    // Otherwise nextest starts itself once more for each test, only so that Ctrl-Z cannot stop it
    // halfway.
    nextest.env("NEXTEST_DOUBLE_SPAWN", "0");
    let tests = shell.run(nextest.args(PACKAGES).envs(postgres.environment()));
    let doctests = shell.run(cargo_test(shell).arg("--doc").envs(postgres.environment()));
    tests.and(doctests)
}

/// Runs the compile-fail tests, with the libraries that [`run`] has built.
///
/// # Errors
/// When a message of the compiler differs.
pub(crate) fn compile_fail(shell: &Shell) -> Result<()> {
    shell.run(cargo_test(shell).args(["--test", "ui"]))
}

/// Builds the tests and the programs that they start.
///
/// # Errors
/// When the build fails.
pub(crate) fn build(shell: &Shell) -> Result<()> {
    shell.run(cargo_test(shell).args(["--no-run", "--quiet"]))
}

/// Runs the tests whose outcome depends on the server, on one of `servers::names()`.
///
/// # Errors
/// When the server cannot be had, or anything fails.
pub(crate) fn run_on(shell: &Shell, name: &str) -> Result<()> {
    let server = servers::provide(shell, name)?;
    let mut command = match server.kind {
        Kind::Redis => backend_suites(shell, "redis")?,
        Kind::Postgres => {
            let mut command = backend_suites(shell, "postgres")?;
            command.args(["--test", "postgres"]);
            command
        }
    };
    command.env(server.kind.variable(), server.path).arg("--");
    shell.run(command.args(server.lacks.iter().flat_map(|test| ["--skip", test])))
}

/// Runs the tests of every backend on PostgreSQL behind PgBouncer.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn behind_pgbouncer(shell: &Shell) -> Result<()> {
    shell.run(&mut backend_suites(shell, "pgbouncer")?)
}

/// Runs the tests of TLS with AWS-LC; otherwise they use ring.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn with_aws_lc(shell: &Shell) -> Result<()> {
    packages::missing(shell, packages::REDIS).provide(shell)?;
    let mut command = cargo_test(shell);
    command.args([
        "--features",
        "lock-runtime/tls-aws-lc-rs",
        "--test",
        "faults",
        "--test",
        "topologies",
    ]);
    // That test is about a program with exactly one provider.
    shell.run(command.args(["--", "tls::", "--skip", "its_own_tls"]))
}

fn backend_suites(shell: &Shell, backend: &str) -> Result<Command> {
    // Some tests of these suites name their servers themselves.
    packages::missing(shell, &[packages::REDIS, packages::POSTGRES].concat()).provide(shell)?;
    let mut command = cargo_test(shell);
    command.args(BACKEND_SUITES.iter().flat_map(|suite| ["--test", suite]));
    command.env("LOCK_TESTS_BACKENDS", backend);
    Ok(command)
}

fn cargo_test(shell: &Shell) -> Command {
    let mut command = shell.cargo(["test", "--no-fail-fast"]);
    command.args(PACKAGES);
    if std::env::var_os("RUST_TEST_THREADS").is_none() {
        command.env("RUST_TEST_THREADS", THREADS);
    }
    command
}
