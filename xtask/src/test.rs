//! `cargo xtask test`, and the steps of `cargo xtask ci` that run the other tests.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};
use lock_test_postgres::SharedServer;

use crate::packages::{self, BROWSER, OPENSSL, PGBOUNCER, POSTGRES, PROMETHEUS, REDIS};
use crate::servers::{self, Kind};
use crate::shell::Shell;

/// The library and its test suites. Always select them together, because another selection changes
/// the features of their dependencies and causes a rebuild.
pub(crate) const LIBRARY: &[&str] = &[
    "--package=lock-macros",
    "--package=lock-runtime",
    "--package=lock-tests",
];

/// The CLI, the examples, the simulation and the chaos tests. The models and the three stores are
/// steps of their own.
const PROGRAMS: &[&str] = &[
    "--workspace",
    "--exclude=lock-macros",
    "--exclude=lock-runtime",
    "--exclude=lock-tests",
    "--exclude=lock-models",
    "--exclude=lock-kubernetes",
    "--exclude=lock-etcd",
    "--exclude=lock-mysql",
];

/// The suites of `cargo xtask test`. They need no server but Redis and PostgreSQL.
const MAIN_SUITES: [&str; 2] = ["behaviour", "shapes"];

/// The suites that run on every backend.
const BACKEND_SUITES: [&str; 4] = ["behaviour", "contention", "jobs", "faults"];

/// The tests mostly wait, for a ttl or for a server. `.cargo/nextest.toml` has the same number.
const THREADS: &str = "12";

/// Runs the library's unit tests, its main suites and its doctests.
///
/// # Errors
/// When a server is missing, or a test fails.
pub(crate) fn run(shell: &Shell) -> Result<()> {
    let missing = packages::missing(shell, &[REDIS, POSTGRES].concat());
    println!("cargo xtask test: unit tests, doctests, and the API in process, on Redis and on PostgreSQL");
    println!("  `cargo xtask ci` runs all other tests too");
    println!("  {}", missing.describe());
    missing.provide(shell)?;
    let mut targets = Vec::from(MAIN_SUITES.map(|suite| format!("--test={suite}")));
    targets.push("--lib".to_owned());
    let tests = run_targets(shell, LIBRARY, &targets);
    tests.and(shell.run(cargo_test(shell, LIBRARY).arg("--doc")))
}

/// Runs the suites in `tests/tests` that [`run`] leaves out.
///
/// # Errors
/// When a program is missing, or a test fails.
pub(crate) fn other_suites(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[REDIS, POSTGRES, PGBOUNCER, OPENSSL].concat()).provide(shell)?;
    let mut targets = Vec::new();
    for entry in fs::read_dir(shell.root().join("tests/tests")).context("cannot read tests/tests")? {
        let path = entry?.path();
        let suite = path.file_stem().unwrap_or_default().to_string_lossy();
        if !MAIN_SUITES.contains(&&*suite) && !suite.starts_with('.') {
            targets.push(format!("--test={suite}"));
        }
    }
    run_targets(shell, LIBRARY, &targets)
}

/// Runs the tests of the CLI and the examples, and short runs of the simulation and of chaos.
///
/// # Errors
/// When a program is missing, or a test fails.
pub(crate) fn programs(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[REDIS, POSTGRES, PGBOUNCER, BROWSER, PROMETHEUS].concat()).provide(shell)?;
    let tests = run_targets(shell, PROGRAMS, &[]);
    tests.and(shell.run(cargo_test(shell, PROGRAMS).arg("--doc")))
}

/// Uses cargo-nextest if it is installed, because that runs the suites at the same time.
fn run_targets(shell: &Shell, packages: &[&str], targets: &[String]) -> Result<()> {
    let mut command = cargo_test(shell, packages);
    if shell.succeeds(&mut shell.cargo(["nextest", "--version"])) {
        command = shell.cargo(["nextest", "run", "--config-file", ".cargo/nextest.toml"]);
        // Otherwise nextest spawns an extra process for each test, only to handle Ctrl-Z.
        command.env("NEXTEST_DOUBLE_SPAWN", "0").args(packages);
    }
    let postgres = SharedServer::start();
    shell.run(command.args(targets).envs(postgres.environment()))
}

/// Runs the compile-fail tests, with the libraries that [`programs`] has built.
///
/// # Errors
/// When a compiler message differs from the expected one.
pub(crate) fn compile_fail(shell: &Shell) -> Result<()> {
    shell.run(cargo_test(shell, PROGRAMS).args(["--test", "ui"]))
}

/// Builds what [`programs`] runs.
///
/// # Errors
/// When the build fails.
pub(crate) fn build(shell: &Shell) -> Result<()> {
    shell.run(cargo_test(shell, PROGRAMS).args(["--no-run", "--quiet"]))
}

/// Runs the server-dependent tests on the server `name`, one of `servers::names()`.
///
/// # Errors
/// When the server cannot be downloaded, or a test fails.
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

/// Runs the backend suites on PostgreSQL behind PgBouncer.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn behind_pgbouncer(shell: &Shell) -> Result<()> {
    shell.run(&mut backend_suites(shell, "pgbouncer")?)
}

/// Runs the TLS tests with AWS-LC instead of ring.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn with_aws_lc(shell: &Shell) -> Result<()> {
    packages::missing(shell, REDIS).provide(shell)?;
    let mut command = cargo_test(shell, LIBRARY);
    command.args([
        "--features",
        "lock-runtime/tls-aws-lc-rs",
        "--test",
        "faults",
        "--test",
        "topologies",
    ]);
    // The skipped test needs exactly one crypto provider, and this build has two.
    shell.run(command.args(["--", "tls::", "--skip", "its_own_tls"]))
}

fn backend_suites(shell: &Shell, backend: &str) -> Result<Command> {
    // Some tests in these suites start a specific server, whatever `backend` is.
    packages::missing(shell, &[REDIS, POSTGRES, PGBOUNCER, OPENSSL].concat()).provide(shell)?;
    let mut command = cargo_test(shell, LIBRARY);
    command.args(BACKEND_SUITES.iter().flat_map(|suite| ["--test", suite]));
    command.env("LOCK_TESTS_BACKENDS", backend);
    Ok(command)
}

fn cargo_test(shell: &Shell, packages: &[&str]) -> Command {
    let mut command = shell.cargo(["test", "--no-fail-fast"]);
    command.args(packages);
    if std::env::var_os("RUST_TEST_THREADS").is_none() {
        command.env("RUST_TEST_THREADS", THREADS);
    }
    command
}
