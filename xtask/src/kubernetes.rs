//! `cargo xtask kubernetes`: the tests of `lock-kubernetes`, on a real API server.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use crate::shell::Shell;
use crate::{lint, packages, servers};

pub(crate) const PACKAGE: &str = "lock-kubernetes";
const SERVER_PACKAGES: [&str; 3] = ["kubernetes-server=1.34.3", "kubernetes-client=1.34.3", "etcd=3.4.16"];

#[derive(Default, clap::Args)]
pub(crate) struct Flags {
    /// Run no tests: start an API server, and print how to reach it
    #[arg(long)]
    serve: bool,
    /// Run only the chaos test, for this long
    #[arg(long, conflicts_with = "serve")]
    minutes: Option<u64>,
}

/// Installs the servers unless an earlier run has, and returns the folder of their programs.
///
/// # Errors
/// When this machine has no client for conda-forge, or the installation fails.
pub(crate) fn provide(shell: &Shell) -> Result<PathBuf> {
    let folder = shell.target().join("servers/kubernetes-1.34");
    // Written last, so that an interrupted installation is repeated.
    let installed = folder.join("installed");
    if !installed.exists() {
        println!(
            "installing {} from conda-forge into {}",
            SERVER_PACKAGES.join(", "),
            folder.display()
        );
        servers::from_conda_forge(shell, &SERVER_PACKAGES, &folder)?;
        std::fs::write(installed, "")?;
    }
    Ok(folder.join("bin"))
}

/// # Errors
/// When a program is missing, or a test fails.
pub(crate) fn run(shell: &Shell, flags: &Flags) -> Result<()> {
    let programs = provide(shell)?;
    let cargo = |arguments: &[&str]| -> Command {
        let mut command = shell.cargo(arguments);
        command.env("KUBERNETES_BIN", &programs);
        command
    };
    if flags.serve {
        let arguments = "run --quiet --package lock-tests --no-default-features --bin test-child kubernetes";
        return shell.run(cargo(&[]).args(arguments.split(' ')).stdin(Stdio::inherit()));
    }
    let missing = packages::missing(shell, packages::FAKETIME);
    println!("{}", missing.describe());
    missing.provide(shell)?;
    // The `faketime` command reveals the path of libfaketime in `LD_PRELOAD`.
    let library = shell.read(shell.command("faketime").args(["-f", "+0", "printenv", "LD_PRELOAD"]));
    let mut chaos = cargo(&["test", "--package", PACKAGE, "--test", "chaos"]);
    chaos.env(
        "LOCK_TESTS_FAKETIME",
        library.context("cannot find libfaketime")?.trim(),
    );
    if let Some(minutes) = flags.minutes {
        return shell.run(chaos.env("LOCK_TESTS_SECONDS", (minutes * 60).to_string()));
    }
    // This also builds the example, which one of the tests below starts.
    shell.run(&mut cargo(&["test", "--package", PACKAGE]))?;
    let mut tests = cargo(&["test", "--package", PACKAGE, "--test=cluster", "--test=quickstart"]);
    shell.run(tests.args(["--", "--test-threads=6"]))?;
    shell.run(&mut chaos)
}

/// Lints and tests `lock-kubernetes` for `cargo xtask ci`. The other steps skip it, to avoid building kube.
///
/// # Errors
/// When clippy or rustdoc reports a warning, or a test fails.
pub(crate) fn check(shell: &Shell) -> Result<()> {
    lint::package(shell, PACKAGE)?;
    run(shell, &Flags::default())
}
