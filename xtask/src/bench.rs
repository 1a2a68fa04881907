//! `cargo xtask bench`: what a lock costs, beside the raw client and other libraries.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::shell::Shell;
use crate::{packages, servers};

/// The programs of `tests/bench`, and their tasks. A row that differs between servers is a task of its own.
const LOCKS: &str = "lock-bench";
const LOCAL: &str = "local-bench";
const OWN_KEYS: &str = "own-keys";
const RUN: &str = "run";
const MANIFEST: &str = "tests/bench/Cargo.toml";

/// Builds and runs the programs, and prints what they have found.
///
/// # Errors
/// When there is no server, something cannot be built, or no row has that name.
pub(crate) fn run(shell: &Shell, servers: &[String], only: Option<&str>, quick: bool) -> Result<()> {
    let servers = provide(shell, servers)?;
    let folder = shell.target().join("bench");
    std::fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
    forget(&folder)?;
    shell.run(cargo(shell, "build").arg("--release"))?;
    let with_metrics = shell.target().join("bench-metrics");
    let arguments = ["--release", "--package", LOCKS, "--features", "metrics"];
    let mut build = cargo(shell, "build");
    shell.run(build.args(arguments).env("CARGO_TARGET_DIR", &with_metrics))?;
    let measure = |server: &Path, program: &str, task: &str| {
        let mut command = program_of(shell, program);
        command.arg(task).arg("--folder").arg(&folder);
        if let Some(row) = only {
            command.args(["--only", row]);
        }
        if quick {
            command.arg("--quick");
        }
        command.env("BENCH_WITH_METRICS", with_metrics.join("release").join(LOCKS));
        shell.run(command.env("REDIS_SERVER", server))
    };
    for server in &servers {
        measure(server, LOCKS, OWN_KEYS)?;
    }
    if let Some(first) = servers.first() {
        measure(first, LOCKS, RUN)?;
        measure(first, LOCAL, RUN)?;
    }
    let mut table = program_of(shell, LOCKS);
    table.arg("table").arg("--folder").arg(&folder);
    for server in &servers {
        table.arg("--server").arg(server);
    }
    shell.run(&mut table)
}

/// Builds and runs the program for PostgreSQL.
///
/// # Errors
/// When there is no PostgreSQL, or the program cannot be built.
pub(crate) fn postgres(shell: &Shell) -> Result<()> {
    packages::missing(shell, packages::POSTGRES).provide(shell)?;
    shell.run(cargo(shell, "run").args(["--release", "--package", "postgres-bench"]))
}

/// The programs of the named servers; of the installed one where none is named.
fn provide(shell: &Shell, names: &[String]) -> Result<Vec<PathBuf>> {
    if !names.is_empty() {
        let program = |name: &String| Ok(servers::provide(shell, name)?.0);
        return names.iter().map(program).collect();
    }
    if let Some(server) = std::env::var_os("REDIS_SERVER") {
        return Ok(vec![server.into()]);
    }
    packages::missing(shell, packages::REDIS).provide(shell)?;
    Ok(vec!["redis-server".into()])
}

/// The workspace of the bench as the root's, because that does not know it: format, clippy, tests.
///
/// # Errors
/// When one of them has something to say.
pub(crate) fn check(shell: &Shell) -> Result<()> {
    shell.run(
        shell
            .cargo(["fmt", "--all", "--check", "--manifest-path"])
            .arg(MANIFEST),
    )?;
    let warnings = ["--locked", "--all-targets", "--", "-D", "warnings"];
    shell.run(cargo(shell, "clippy").args(warnings))?;
    shell.run(cargo(shell, "test").arg("--locked"))
}

/// What an earlier run has found must not be taken for something that this one did; what was downloaded stays.
fn forget(folder: &Path) -> Result<()> {
    let results = std::fs::read_dir(folder)?.map(|entry| Ok(entry?.path()));
    for path in results.collect::<std::io::Result<Vec<PathBuf>>>()? {
        if path
            .extension()
            .is_some_and(|ending| ["json", "svg", "md"].iter().any(|result| ending == *result))
        {
            std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
    }
    Ok(())
}

fn cargo(shell: &Shell, task: &str) -> Command {
    let mut command = shell.cargo([task, "--manifest-path", MANIFEST]);
    command.env("CARGO_TARGET_DIR", built(shell));
    command
}

fn program_of(shell: &Shell, name: &str) -> Command {
    shell.command(built(shell).join("release").join(name))
}

/// Where the workspace of the bench is built.
fn built(shell: &Shell) -> PathBuf {
    shell.target().join("bench-build")
}
