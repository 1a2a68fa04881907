//! `cargo xtask sim`, `chaos` and `payments`: programs of the workspace with their own command
//! lines.

use std::ffi::OsString;

use anyhow::Result;

use crate::shell::Shell;
use crate::{accounts, packages, test};

/// Runs the deterministic simulation, in an optimized build.
///
/// # Errors
/// When the build fails, or the simulation finds a violation.
pub(crate) fn simulation(shell: &Shell, arguments: &[OsString]) -> Result<()> {
    run(shell, "lock-sim", "simulation", arguments)
}

/// Runs the chaos tests, which inject faults into real servers and processes.
///
/// # Errors
/// When a server is missing, or the run finds a violation.
pub(crate) fn chaos(shell: &Shell, arguments: &[OsString]) -> Result<()> {
    let on_postgres = arguments.iter().any(|argument| argument == "postgres");
    let servers = if on_postgres {
        // A soak run keeps its log on Redis, wherever its jobs are.
        &[packages::REDIS, packages::POSTGRES, packages::PGBOUNCER].concat()[..]
    } else {
        packages::REDIS
    };
    packages::missing(shell, servers).provide(shell)?;
    run(shell, "lock-chaos", "release", arguments)
}

/// Runs the payment service of the example `accounts` against clients that hang up.
///
/// # Errors
/// When a server is missing, or a payment is not booked exactly once.
pub(crate) fn payments(shell: &Shell, count: u32) -> Result<()> {
    packages::missing(shell, &[packages::REDIS, packages::POSTGRES].concat()).provide(shell)?;
    // Build the service together with the example's tests, so that both share one build.
    shell.run(&mut accounts::cargo(shell, "test --locked --no-run --quiet"))?;
    // The clients mostly wait, so the debug build of the tests is fast enough.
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
