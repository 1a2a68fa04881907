//! `cargo xtask test`, and the steps of `cargo xtask ci` that run the other tests.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use lock_test_postgres::{SharedServer, scratch_folder};

use crate::packages::{self, BROWSER, OPENSSL, PGBOUNCER, PIP_AND_NPM, POSTGRES, PROMETHEUS, REDIS, TWEMPROXY};
use crate::servers::{self, Kind};
use crate::shell::Shell;

/// The packages of every command in this file. Another selection would change the features of their
/// dependencies, and so build everything a second time. The stores are steps of their own.
const WORKSPACE: &[&str] = &["--workspace", "--exclude=lock-kubernetes", "--exclude=lock-mysql"];

/// The suites of `cargo xtask test`. They need no server but Redis and PostgreSQL. The profile
/// `merge` in `.config/nextest.toml` leaves them out, so that a merge runs them only once.
const MAIN_SUITES: [&str; 2] = ["behaviour", "shapes"];

/// The suites that run on every backend.
const BACKEND_SUITES: [&str; 5] = ["behaviour", "contention", "jobs", "faults", "random_programs"];

/// The ends of the names that `#[on_each_server]` gives to its two tests.
const ON_REDIS: &str = "::on_redis";
const ON_POSTGRES: &str = "::on_postgres";

/// The other clients of the suite `interop`.
const REDIS_PY: &str = "redis==6.4.0";
const NODE_REDLOCK: [&str; 2] = ["redlock@5.0.0-beta.2", "ioredis@5.8.2"];

/// The tests mostly wait, for a ttl or for a server. `.config/nextest.toml` has the same number.
const THREADS: &str = "12";

/// The same for the other suites, whose servers and processes need more CPU time. With more,
/// each test would only get slower on two cores.
const HEAVY_THREADS: &str = "11";

/// Runs the main suites, the unit tests of the libraries, and the doctests.
///
/// # Errors
/// When a server is missing, or a test fails.
pub(crate) fn run(shell: &Shell) -> Result<()> {
    let missing = packages::missing(shell, &[REDIS, POSTGRES].concat());
    println!("cargo xtask test: unit tests, doctests, and the API in process, on Redis and on PostgreSQL");
    println!("  `cargo xtask ci` runs the other suites too");
    println!("  {}", missing.describe());
    missing.provide(shell)?;
    let mut targets = Vec::from(MAIN_SUITES.map(|suite| format!("--test={suite}")));
    targets.push("--lib".to_owned());
    let tests = with_postgres(shell, test_runner(shell).args(targets));
    tests.and(shell.run(cargo_test(shell).arg("--doc")))
}

/// Runs the example in `extras/lock-cli/tests/cli/shop.rs`, and saves its page for the guide.
///
/// # Errors
/// When a program is missing, or the page does not show the example.
pub(crate) fn screenshot(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[REDIS, BROWSER].concat()).provide(shell)?;
    let picture = shell.root().join("lock-runtime/src/guide/page.png");
    shell.run(
        cargo_test(shell)
            .args(["--test=cli", "shop::"])
            .env("LOCK_TESTS_SCREENSHOT", &picture),
    )?;
    // rustdoc copies no files, so it gets the picture as a data URL.
    let encoded = shell.read(shell.command("base64").arg("-w0").arg(&picture))?;
    std::fs::write(picture.with_extension("png.base64"), encoded).context("cannot write the encoded picture")
}

/// Runs Cargo's own commands as they run on a machine without servers and without `protoc`.
///
/// # Errors
/// When one of them fails.
pub(crate) fn plain_cargo(shell: &Shell) -> Result<()> {
    let missing = ["PROTOC", "REDIS_SERVER", "LOCK_TESTS_POSTGRES_TEMPLATE"].map(|name| (name, "/not/installed"));
    shell.run(shell.cargo(["check", "--workspace"]).envs(missing))?;
    shell.run(shell.cargo(["test"]).envs(missing))
}

/// Runs what a merge tests after [`run`]: the profile `merge` in `.config/nextest.toml`. Without
/// nextest, it runs all tests.
///
/// # Errors
/// When a program is missing, or a test fails.
pub(crate) fn other_suites(shell: &Shell) -> Result<()> {
    if !has_nextest(shell) {
        return all_suites(shell);
    }
    packages::missing(shell, &[REDIS, POSTGRES, PGBOUNCER, TWEMPROXY, OPENSSL].concat()).provide(shell)?;
    with_postgres(shell, test_runner(shell).args(["--tests", "--profile=merge"]))
}

/// Runs the unit tests and the suites on both servers. They include the faults, the random programs,
/// the simulation, the CLI and the examples.
///
/// # Errors
/// When a program is missing, or a test fails.
pub(crate) fn all_suites(shell: &Shell) -> Result<()> {
    let programs = [REDIS, POSTGRES, PGBOUNCER, TWEMPROXY, OPENSSL, BROWSER, PROMETHEUS];
    packages::missing(shell, &programs.concat()).provide(shell)?;
    with_postgres(shell, heavy_test_runner(shell).arg("--tests"))
}

/// Runs the tests of the CLI, and those of its page in a browser.
///
/// # Errors
/// When a program is missing, or a test fails.
pub(crate) fn cli(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[REDIS, POSTGRES, PGBOUNCER, BROWSER].concat()).provide(shell)?;
    with_postgres(shell, heavy_test_runner(shell).arg("--test=cli"))
}

/// Runs each kind of `cargo xtask chaos` for a few seconds.
///
/// # Errors
/// When a server is missing, or a run finds a violation.
pub(crate) fn short_chaos(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[REDIS, POSTGRES, PGBOUNCER].concat()).provide(shell)?;
    with_postgres(shell, heavy_test_runner(shell).arg("--test=short"))
}

/// Runs the tests that read the samples of stored data, with those of the workspace at `root`.
///
/// # Errors
/// When a server is missing, or a test fails.
pub(crate) fn read_stored_data(shell: &Shell, root: &Path) -> Result<()> {
    packages::missing(shell, &[REDIS, POSTGRES].concat()).provide(shell)?;
    let mut command = cargo_test(shell);
    command.env("LOCK_TESTS_STORED_BY", root);
    with_postgres(shell, command.args(["--test=formats", "_are_read"]))
}

/// Installs redis-py and node-redlock into the target directory, and runs the tests against them.
///
/// # Errors
/// When an installation or a test fails.
pub(crate) fn interop(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[REDIS, PIP_AND_NPM].concat()).provide(shell)?;
    let clients = shell.target().join("clients");
    let mut pip = shell.command("pip3");
    shell.run(
        pip.args(["install", "--quiet", "--upgrade", REDIS_PY, "--target"])
            .arg(clients.join("python")),
    )?;
    let mut npm = shell.command("npm");
    npm.args(["install", "--silent", "--ignore-scripts"]).args(NODE_REDLOCK);
    shell.run(npm.arg("--prefix").arg(&clients))?;
    let mut command = cargo_test(shell);
    command.env("PYTHONPATH", clients.join("python"));
    command.env("NODE_PATH", clients.join("node_modules"));
    shell.run(command.args(["--test", "interop"]))
}

/// Uses cargo-nextest if it is installed, because that runs the suites at the same time.
fn test_runner(shell: &Shell) -> Command {
    if !has_nextest(shell) {
        return cargo_test(shell);
    }
    let mut command = shell.cargo(["nextest", "run"]);
    // Otherwise nextest spawns an extra process for each test, only to handle Ctrl-Z.
    command.env("NEXTEST_DOUBLE_SPAWN", "0").args(WORKSPACE);
    command
}

fn heavy_test_runner(shell: &Shell) -> Command {
    with_heavy_threads(test_runner(shell))
}

fn with_heavy_threads(mut command: Command) -> Command {
    for variable in ["NEXTEST_TEST_THREADS", "RUST_TEST_THREADS"] {
        if std::env::var_os(variable).is_none() {
            command.env(variable, HEAVY_THREADS);
        }
    }
    command
}

fn has_nextest(shell: &Shell) -> bool {
    shell.succeeds(&mut shell.cargo(["nextest", "--version"]))
}

fn with_postgres(shell: &Shell, command: &mut Command) -> Result<()> {
    let postgres = SharedServer::start();
    if std::env::var_os("TMPDIR").is_none() {
        command.env("TMPDIR", scratch_folder());
    }
    shell.run(command.envs(postgres.environment()))
}

/// Runs the compile-fail tests, with the libraries that [`other_suites`] has built.
///
/// # Errors
/// When a compiler message differs from the expected one.
pub(crate) fn compile_fail(shell: &Shell) -> Result<()> {
    shell.run(cargo_test(shell).args(["--test", "ui"]))
}

/// Compares the warnings of annotated and plain functions.
///
/// # Errors
/// When they differ in a way that the test does not list.
pub(crate) fn warnings(shell: &Shell) -> Result<()> {
    shell.run(cargo_test(shell).args(["--test", "tools", "warnings"]))
}

/// Installs LLVM's tools in rustc's version, and checks the coverage of annotated functions.
///
/// # Errors
/// When the installation or the test fails.
pub(crate) fn coverage(shell: &Shell) -> Result<()> {
    let rustc = shell.read(shell.command("rustc").args(["--version", "--verbose"]))?;
    let version = rustc.lines().find_map(|line| line.strip_prefix("LLVM version: "));
    let (major, _) = version
        .and_then(|version| version.split_once('.'))
        .context("rustc does not tell its version of LLVM")?;
    let folder = shell.target().join(format!("llvm-{major}"));
    if !folder.join("bin/llvm-cov").exists() {
        servers::from_conda_forge(shell, &[&format!("llvm-tools={major}")], &folder)?;
    }
    let mut command = cargo_test(shell);
    command.env("LLVM_TOOLS", folder.join("bin"));
    shell.run(command.args(["--test", "tools", "coverage"]))
}

/// Builds the program `lock-chaos`, with the same dependencies as the tests.
///
/// # Errors
/// When the build fails.
pub(crate) fn build_chaos(shell: &Shell) -> Result<()> {
    shell.run(cargo_test(shell).args(["--test=short", "--no-run", "--quiet"]))
}

/// Runs the server-dependent tests on the server `name`, one of `servers::names()`.
///
/// # Errors
/// When the server cannot be downloaded, or a test fails.
pub(crate) fn run_on(shell: &Shell, name: &str) -> Result<()> {
    let server = servers::provide(shell, name)?;
    let mut command = backend_suites(shell, server.backends)?;
    let other_server = match server.kind {
        Kind::Redis => ON_POSTGRES,
        Kind::Postgres => {
            command.args(["--test", "postgres"]);
            ON_REDIS
        }
    };
    command
        .env(server.kind.variable(), server.path)
        .args(["--", "--skip", other_server]);
    shell.run(command.args(server.lacks.iter().flat_map(|test| ["--skip", test])))
}

/// Runs the backend suites on PostgreSQL behind PgBouncer.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn behind_pgbouncer(shell: &Shell) -> Result<()> {
    // The last needs notifications, which a pooler does not pass on.
    let skipped = [ON_REDIS, ON_POSTGRES, "standby_takes_over_from_behind_dead_standby"];
    let mut command = backend_suites(shell, "pgbouncer")?;
    shell.run(command.arg("--").args(skipped.iter().flat_map(|test| ["--skip", test])))
}

/// Runs the suites for PostgreSQL, jobs and the CLI, and those with sqlx, with another schema than
/// the default.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn in_another_schema(shell: &Shell) -> Result<()> {
    // These are about the default name, which needs no quotes, or about the settings that carry the other one.
    let skipped = [
        ON_REDIS,
        "schema_names::",
        "like_psql::",
        "page::",
        "shop::",
        "schema_is_named_by",
        "place::schema_",
        "printed_grants_are_those_of_guide",
        "row_level_security_without_policy",
    ];
    packages::missing(shell, &[REDIS, POSTGRES, PGBOUNCER, OPENSSL].concat()).provide(shell)?;
    let environment = lock_test_postgres::schema_environment("own_locks");
    let mut command = heavy_test_runner(shell);
    command.envs(environment.clone()).env("LOCK_TESTS_BACKENDS", "postgres");
    command.args(["--test=postgres", "--test=jobs", "--test=cli", "--"]);
    let suites = with_postgres(shell, command.args(skipped.iter().flat_map(|test| ["--skip", test])));
    let mut ties = crate::integrations::cargo(shell, "test --locked --no-fail-fast --test services");
    ties.args(["--", "--skip", "until_schema_is_named"]);
    suites.and(crate::integrations::with_database(shell, ties.envs(environment)))
}

/// Runs the backend suites on Redis, as a user with only the permissions that the guide lists.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn with_smallest_acl(shell: &Shell) -> Result<()> {
    let mut command = backend_suites(shell, "redis-acl")?;
    shell.run(command.args(["--", "--skip", ON_REDIS, "--skip", ON_POSTGRES]))
}

/// Runs the TLS tests with AWS-LC instead of ring.
///
/// # Errors
/// When a program is missing, or anything fails.
pub(crate) fn with_aws_lc(shell: &Shell) -> Result<()> {
    packages::missing(shell, REDIS).provide(shell)?;
    let mut command = cargo_test(shell);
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

fn backend_suites(shell: &Shell, backends: &str) -> Result<Command> {
    // Some tests in these suites start a specific server, whatever `backends` has.
    packages::missing(shell, &[REDIS, POSTGRES, PGBOUNCER, OPENSSL].concat()).provide(shell)?;
    let mut command = with_heavy_threads(cargo_test(shell));
    command.args(BACKEND_SUITES.iter().flat_map(|suite| ["--test", suite]));
    command.env("LOCK_TESTS_BACKENDS", backends);
    Ok(command)
}

fn cargo_test(shell: &Shell) -> Command {
    let mut command = shell.cargo(["test", "--no-fail-fast"]);
    command.args(WORKSPACE);
    if std::env::var_os("RUST_TEST_THREADS").is_none() {
        command.env("RUST_TEST_THREADS", THREADS);
    }
    command
}
