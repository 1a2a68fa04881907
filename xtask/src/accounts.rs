//! The example `accounts`, which is a separate workspace. It tests the features for sqlx and the
//! web frameworks.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};

use crate::packages;
use crate::shell::Shell;

pub(crate) const FOLDER: &str = "examples/accounts";

/// Runs the example's tests.
///
/// # Errors
/// When a server is missing, or a test fails.
pub(crate) fn test(shell: &Shell) -> Result<()> {
    with_database(shell, &mut cargo(shell, "test --locked --no-fail-fast"))
}

/// Runs the example's tests that need Pgpool-II.
///
/// # Errors
/// When a server is missing, or a test fails.
pub(crate) fn behind_pgpool(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[packages::POSTGRES, packages::PGPOOL].concat()).provide(shell)?;
    shell.run(&mut cargo(shell, "test --locked --test pgpool"))
}

/// Checks the example's format, and runs clippy.
///
/// # Errors
/// When either check fails.
pub(crate) fn lint(shell: &Shell) -> Result<()> {
    shell.run(&mut cargo(shell, "fmt --check"))?;
    shell.run(&mut cargo(
        shell,
        "clippy --locked --all-targets --test=* -- -D warnings",
    ))
}

/// Runs the tests of a copy that uses sqlx 0.8.
///
/// # Errors
/// When a server is missing, or a test fails.
pub(crate) fn test_with_old_sqlx(shell: &Shell) -> Result<()> {
    let copy = shell.target().join("dependencies/accounts");
    shell.run(shell.command("rm").arg("-rf").arg(&copy))?;
    fs::create_dir_all(&copy).with_context(|| format!("cannot make {}", copy.display()))?;
    let files = ["Cargo.lock", "build.rs", "src", "tests"].map(|file| format!("{FOLDER}/{file}"));
    shell.run(shell.command("cp").arg("-R").args(files).arg(&copy))?;
    let manifest =
        fs::read_to_string(shell.root().join(FOLDER).join("Cargo.toml")).context("cannot read its manifest")?;
    let manifest = manifest.replace("../..", &shell.root().to_string_lossy());
    fs::write(copy.join("Cargo.toml"), manifest.replace("\"0.9.1\"", "\"0.8.6\"")).context("cannot write its copy")?;
    shell.run(cargo(shell, "update sqlx@0.9.1 --precise 0.8.6").current_dir(&copy))?;
    with_database(shell, cargo(shell, "test --no-fail-fast").current_dir(&copy))
}

/// Runs `command` with a PostgreSQL server in `DATABASE_URL`, which `#[sqlx::test]` needs.
fn with_database(shell: &Shell, command: &mut Command) -> Result<()> {
    packages::missing(
        shell,
        &[packages::POSTGRES, packages::PGBOUNCER, packages::REDIS].concat(),
    )
    .provide(shell)?;
    let server = lock_test_postgres::PostgresServer::start();
    server.sql("ALTER ROLE shop CREATEDB");
    // The tests mostly wait.
    shell.run(command.env("DATABASE_URL", server.url()).env("RUST_TEST_THREADS", "6"))
}

/// Returns a cargo command in the example's folder.
pub(crate) fn cargo(shell: &Shell, arguments: &str) -> Command {
    let mut command = shell.cargo(arguments.split(' '));
    command.current_dir(shell.root().join(FOLDER));
    command.env("CARGO_TARGET_DIR", shell.target());
    command
}
