//! Builds and runs `lock-bench-calls`, with this revision of the library or with the baseline.

#[path = "bin/lock-bench-calls/protocol.rs"]
mod protocol;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};

use crate::bench::{Bench, float};

use crate::worker::Worker;

pub(crate) use self::protocol::{Call, Hold, JobPlan, JobWork, Measurement, Mode, Patience, Plan};

pub(crate) const BASELINE: &str = "baseline";

impl Measurement {
    /// Returns the completed calls per second.
    pub(crate) fn throughput(&self) -> f64 {
        float(self.completed) / self.elapsed.as_secs_f64()
    }

    /// Returns the p99 latency in milliseconds, or NaN if no call succeeded.
    pub(crate) fn p99_ms(&self) -> f64 {
        self.p99.map_or(f64::NAN, |p99| p99.as_secs_f64() * 1e3)
    }

    /// Combines two processes that ran at the same time. The p99 is that of the slower one.
    fn merge(self, other: Measurement) -> Measurement {
        Measurement {
            completed: self.completed + other.completed,
            elapsed: self.elapsed.max(other.elapsed),
            p99: self.p99.max(other.p99),
            failed: self.failed + other.failed,
            error: self.error.or(other.error),
            holds: [self.holds, other.holds].concat(),
        }
    }
}

/// Returns the program for a variant: that of the baseline, or else that of the working tree.
pub(crate) fn program(bench: &Bench, variant: &str) -> Result<PathBuf> {
    match bench.baseline_root().filter(|_| variant == BASELINE) {
        Some(root) => baseline(bench, root),
        None => Ok(std::env::current_exe()?.with_file_name("lock-bench-calls")),
    }
}

/// Builds the program against the library of the workspace at `root`, unless it is up to date.
fn baseline(bench: &Bench, root: &Path) -> Result<PathBuf> {
    // The path must be absolute, because cargo runs in another directory.
    let root = std::path::absolute(root)?;
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/bin/lock-bench-calls/main.rs");
    let package = root.join("lock-bench-baseline");
    if !package.exists() {
        bench.log("building the baseline, which takes a few minutes");
        fs::create_dir(&package)?;
    }
    let manifest = format!(
        r#"[workspace]

[package]
name = "lock-bench-baseline"
edition = "2024"

[[bin]]
name = "lock-bench-baseline"
path = {source:?}

[dependencies]
lock-runtime = {{ path = "../lock-runtime", features = ["postgres"] }}
anyhow = "1"
serde = {{ version = "1", features = ["derive"] }}
serde_json = "1"
tokio = {{ version = "1", features = ["rt-multi-thread", "macros", "sync", "time"] }}
"#
    );
    fs::write(package.join("Cargo.toml"), manifest)?;
    if !package.join("Cargo.lock").exists() {
        fs::copy(root.join("Cargo.lock"), package.join("Cargo.lock"))?;
    }
    let target = root.join("target");
    let mut cargo = Command::new("cargo");
    cargo.current_dir(&package).env("CARGO_TARGET_DIR", &target);
    run(cargo.args(["build", "--release"]))?;
    Ok(target.join("release/lock-bench-baseline"))
}

/// Shows what the command has printed only if it fails.
fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Returns an unused namespace, so that a plan does not see what earlier ones left on the server.
pub(crate) fn new_namespace() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("bench{:05}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Runs each plan in a process, all at once, and combines their measurements.
pub(crate) fn measure(program: &Path, plans: &[Plan]) -> Result<Measurement> {
    let start = |plan| Worker::start(program, plan);
    let mut workers = plans.iter().map(start).collect::<Result<Vec<_>>>()?;
    workers.iter_mut().try_for_each(Worker::ready)?;
    workers.iter_mut().try_for_each(Worker::go)?;
    let mut outcomes = workers.into_iter().map(Worker::outcome::<Measurement>);
    let first = outcomes.next().context("a process")??;
    outcomes.try_fold(first, |sum, other| Ok(sum.merge(other?)))
}
