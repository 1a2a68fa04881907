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

/// Runs the tests of the guide's ties for other database clients.
///
/// # Errors
/// When a server or libpq is missing, or a test fails.
pub(crate) fn other_clients(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[packages::POSTGRES, packages::LIBPQ].concat()).provide(shell)?;
    shell.run(&mut cargo(shell, "test --locked --features clients --test clients"))
}

/// Builds a copy for each version of sqlx after `cargo update`, as a user would. Also runs the
/// tests with sqlx 0.8, which [`test()`] does not.
///
/// # Errors
/// When a server is missing, or a build or a test fails.
pub(crate) fn with_each_sqlx(shell: &Shell) -> Result<()> {
    let to_0_8 = [
        (r#""sqlx", "tls-ring""#, r#""sqlx-0_8", "tls-ring""#),
        (r#"{ version = "0.9.1""#, r#"{ version = "0.8""#),
        ("postgres::TiedTransaction", "postgres::sqlx_0_8::TiedTransaction"),
    ];
    for (version, changes, task) in [
        ("0.9", &[][..], "build"),
        ("0.8", &to_0_8, "test --tests --no-fail-fast"),
    ] {
        let copy = shell.target().join("dependencies").join(format!("accounts-{version}"));
        shell.run(shell.command("rm").arg("-rf").arg(&copy))?;
        let mut list = shell.command("git");
        for file in shell
            .read(list.arg("ls-files").current_dir(shell.root().join(FOLDER)))?
            .lines()
        {
            let text = fs::read_to_string(shell.root().join(FOLDER).join(file))?;
            let text = text.replace("\"../..", &format!("\"{}", shell.root().display()));
            fs::create_dir_all(copy.join(file).parent().context("a file has a folder")?)?;
            fs::write(
                copy.join(file),
                changes.iter().fold(text, |text, (old, new)| text.replace(old, new)),
            )?;
        }
        shell.run(cargo(shell, "update").current_dir(&copy))?;
        with_database(shell, cargo(shell, task).current_dir(&copy))?;
    }
    Ok(())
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
    shell.cargo_in(FOLDER, arguments)
}
