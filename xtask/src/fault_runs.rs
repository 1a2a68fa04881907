//! `cargo xtask sim`, `chaos` and `payments`: programs of the workspace with their own command
//! lines.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::shell::Shell;
use crate::{baseline, integrations, packages, test};

/// Runs the deterministic simulation, in an optimized build.
///
/// # Errors
/// When the build fails, or the simulation finds a violation.
pub(crate) fn simulation(shell: &Shell, arguments: &[OsString]) -> Result<()> {
    let mut command = shell.cargo(["run", "--profile", "simulation", "--package", "lock-sim", "--"]);
    shell.run(command.args(arguments))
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
    let (revision, arguments) = split_baseline(arguments)?;
    let baseline = revision.map(|revision| baseline::unpack(shell, revision)).transpose()?;
    let ours = build_chaos(shell, shell.root(), &shell.target())?;
    let Some(root) = baseline else {
        return shell.run(shell.command(ours).args(arguments));
    };
    let theirs = build_chaos(shell, &root, &root.join("target"))?;
    let run =
        |parent: &Path, other: &Path| shell.run(shell.command(parent).args(&arguments).arg("--baseline").arg(other));
    run(&ours, &theirs)?;
    // Only the parent process enqueues, and each revision must run the jobs of the other.
    if arguments.first().is_some_and(|task| *task == "soak") {
        println!("\nOnce more, with the baseline as the revision that enqueues.");
        run(&theirs, &ours)?;
    }
    Ok(())
}

/// Returns the value of `--baseline`, and the other arguments.
fn split_baseline(arguments: &[OsString]) -> Result<(Option<&str>, Vec<&OsString>)> {
    let (mut revision, mut others) = (None, Vec::new());
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        if argument == "--baseline" {
            let value = arguments.next().and_then(|value| value.to_str());
            revision = Some(value.context("write a git revision after `--baseline`")?);
        } else if let Some(value) = argument.to_str().and_then(|text| text.strip_prefix("--baseline=")) {
            revision = Some(value);
        } else {
            others.push(argument);
        }
    }
    Ok((revision, others))
}

/// Builds the chaos tests of the workspace at `root`, and returns their program. The profile is
/// optimized, and keeps the runtime's assertions.
fn build_chaos(shell: &Shell, root: &Path, target: &Path) -> Result<PathBuf> {
    let mut command = shell.cargo(["build", "--profile", "simulation", "--package", "lock-chaos"]);
    shell.run(command.current_dir(root).env("CARGO_TARGET_DIR", target))?;
    Ok(target.join("simulation/lock-chaos"))
}

/// Runs the payment service of the example `accounts` against clients that hang up.
///
/// # Errors
/// When a server is missing, or a payment is not booked exactly once.
pub(crate) fn payments(shell: &Shell, count: u32) -> Result<()> {
    packages::missing(shell, &[packages::REDIS, packages::POSTGRES].concat()).provide(shell)?;
    // Build the service together with the integration tests, so that both share one build.
    shell.run(&mut integrations::cargo(shell, "test --locked --no-run --quiet"))?;
    // The clients mostly wait, so the debug build of the tests is fast enough.
    test::build_chaos(shell)?;
    let programs = shell.target().join("debug");
    let mut clients = shell.command(programs.join("lock-chaos"));
    shell.run(
        clients
            .arg("payments")
            .arg(programs.join("chaos-service"))
            .arg(count.to_string()),
    )
}
