//! The workspace `tests/integrations`, which includes the example `accounts`. It tests the features
//! for sqlx and the web frameworks.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};

use crate::packages;
use crate::shell::Shell;

pub(crate) const FOLDER: &str = "tests/integrations";
const EXAMPLE: &str = "examples/accounts";
/// The tests, and the parts of the library that no other suite covers.
pub(crate) const TESTED: &[&str] = &[FOLDER, EXAMPLE, "lock-runtime/src/transaction", "lock-runtime/src/web"];
/// How the paths to other packages begin in the two manifests, with the folders that they mean.
const OTHER_PACKAGES: [(&str, &str); 3] = [
    ("\"../../lock-runtime", "lock-runtime"),
    ("\"../../tests/support", "tests/support"),
    ("\"../../tests\"", "tests\""),
];

/// Runs the tests of both packages.
///
/// # Errors
/// When a server is missing, or a test fails.
pub(crate) fn test(shell: &Shell) -> Result<()> {
    with_database(shell, &mut cargo(shell, "test --locked --no-fail-fast"))
}

/// Runs the tests that need Pgpool-II.
///
/// # Errors
/// When a server is missing, or a test fails.
pub(crate) fn behind_pgpool(shell: &Shell) -> Result<()> {
    packages::missing(shell, &[packages::POSTGRES, packages::PGPOOL].concat()).provide(shell)?;
    shell.run(&mut cargo(shell, "test --locked --test pgpool"))
}

/// Checks the format, and runs clippy.
///
/// # Errors
/// When either check fails.
pub(crate) fn lint(shell: &Shell) -> Result<()> {
    shell.run(&mut cargo(
        shell,
        "fmt --check --package accounts --package lock-integrations",
    ))?;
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
        for file in shell
            .read(shell.command("git").args(["ls-files", FOLDER, EXAMPLE]))?
            .lines()
        {
            let mut text = fs::read_to_string(shell.root().join(file))?;
            for (old, new) in changes {
                text = text.replace(old, new);
            }
            for (relative, folder) in OTHER_PACKAGES {
                text = text.replace(relative, &format!("\"{}", shell.root().join(folder).display()));
            }
            fs::create_dir_all(copy.join(file).parent().context("a file has a folder")?)?;
            fs::write(copy.join(file), text)?;
        }
        shell.run(cargo(shell, "update").current_dir(copy.join(FOLDER)))?;
        with_database(shell, cargo(shell, task).current_dir(copy.join(FOLDER)))?;
    }
    Ok(())
}

/// Runs `command` with a PostgreSQL server in `DATABASE_URL`, which `#[sqlx::test]` needs.
pub(crate) fn with_database(shell: &Shell, command: &mut Command) -> Result<()> {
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

/// Returns a cargo command in the workspace's folder.
pub(crate) fn cargo(shell: &Shell, arguments: &str) -> Command {
    shell.cargo_in(FOLDER, arguments)
}
