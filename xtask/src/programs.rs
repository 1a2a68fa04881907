//! `cargo xtask sim`, `chaos` and `payments`: programs of the workspace with their own command
//! lines.

use std::ffi::OsString;

use anyhow::Result;

use crate::shell::Shell;
use crate::{accounts, packages, test};

/// The deterministic simulation: many seeds, so it is built for speed.
///
/// # Errors
/// When it cannot be built, or finds something.
pub(crate) fn simulation(shell: &Shell, arguments: &[OsString]) -> Result<()> {
    run(shell, "lock-sim", "simulation", arguments)
}

/// Real servers and processes, and what happens to them.
///
/// # Errors
/// When a server is missing, or anything is lost.
pub(crate) fn chaos(shell: &Shell, arguments: &[OsString]) -> Result<()> {
    let on_postgres = arguments.first().is_some_and(|task| task == "postgres");
    let servers = if on_postgres {
        &[packages::POSTGRES, packages::PGBOUNCER].concat()[..]
    } else {
        packages::REDIS
    };
    packages::missing(shell, servers).provide(shell)?;
    run(shell, "lock-chaos", "release", arguments)
}

/// The payment service of the example `accounts` under clients that hang up.
///
/// # Errors
/// When a server is missing, or a payment is not booked exactly once.
pub(crate) fn payments(shell: &Shell, count: u32) -> Result<()> {
    packages::missing(shell, &[packages::REDIS, packages::POSTGRES].concat()).provide(shell)?;
    // With the tests, so that both have the same features and are built once.
    shell.run(&mut accounts::cargo(shell, "test --locked --no-run --quiet"))?;
    // The clients mostly wait, so the program that the tests have built is fast enough.
    test::build(shell)?;
    let programs = shell.target().join("debug");
    let mut clients = shell.command(programs.join("lock-chaos"));
    shell.run(
        clients
            .arg("payments")
            .arg(programs.join("chaos-service"))
            .arg(count.to_string()),
    )
}

fn run(shell: &Shell, program: &str, profile: &str, arguments: &[OsString]) -> Result<()> {
    let mut command = shell.cargo(["run", "--profile", profile, "--package", program, "--"]);
    shell.run(command.args(arguments))
}
