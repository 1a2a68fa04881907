//! `cargo xtask sim` and `chaos`: programs of the workspace with their own command lines.

use std::ffi::OsString;

use anyhow::Result;

use crate::packages;
use crate::shell::Shell;

/// The deterministic simulation: many seeds, so it is built for speed.
///
/// # Errors
/// When it cannot be built, or finds something.
pub(crate) fn simulation(shell: &Shell, arguments: &[OsString]) -> Result<()> {
    run(shell, "lock-sim", arguments)
}

/// Real servers and processes, and what happens to them.
///
/// # Errors
/// When a server is missing, or anything is lost.
pub(crate) fn chaos(shell: &Shell, arguments: &[OsString]) -> Result<()> {
    let on_postgres = arguments.first().is_some_and(|task| task == "postgres");
    let servers = if on_postgres {
        packages::POSTGRES
    } else {
        packages::REDIS
    };
    packages::missing(shell, servers).provide(shell)?;
    run(shell, "lock-chaos", arguments)
}

fn run(shell: &Shell, program: &str, arguments: &[OsString]) -> Result<()> {
    let mut command = shell.cargo(["run", "--release", "--package", program, "--"]);
    shell.run(command.args(arguments))
}
