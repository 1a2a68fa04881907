//! Checks the libraries with the newest and the oldest dependency versions that Cargo.toml allows.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::shell::Shell;

/// The libraries, and the crates in `tests/consumers` that use them as an application would.
const MEMBERS: &str =
    r#"members = ["lock-macros", "lock-runtime", "tests/consumers/hostile-2021", "tests/consumers/hostile-2024"]"#;

const FEATURES: &str = "lock-runtime/tls-ring,lock-runtime/postgres,lock-runtime/cron";

/// Checks the newest versions, which a new user gets.
///
/// # Errors
/// When clippy reports a warning.
pub(crate) fn newest(shell: &Shell) -> Result<()> {
    check(shell, "newest", FEATURES, |update| update)
}

/// Checks the lower bounds in Cargo.toml. Indirect dependencies keep their newest versions.
///
/// # Errors
/// When a bound is lower than what a dependency or our code needs.
pub(crate) fn oldest(shell: &Shell) -> Result<()> {
    check(shell, "oldest", FEATURES, minimal)
}

/// Like [`oldest`], for the features whose dependencies take minutes to check.
///
/// # Errors
/// As for [`oldest`].
pub(crate) fn oldest_frameworks(shell: &Shell) -> Result<()> {
    let features = "lock-runtime/sqlx,lock-runtime/sqlx-0_8,lock-runtime/axum,lock-runtime/actix-web,lock-runtime/tonic,lock-runtime/metrics-0_24,lock-runtime/metrics-0_25";
    check(shell, "oldest", features, minimal)
}

/// Selects the minimal versions. Only `cargo update` gets `RUSTC_BOOTSTRAP`, because in a build it
/// makes some crates use unstable features.
fn minimal(update: &mut Command) -> &mut Command {
    update
        .env("RUSTC_BOOTSTRAP", "1")
        .args(["-Z", "direct-minimal-versions"])
}

/// Runs clippy on a copy of the sources, so that the real Cargo.lock and its build do not change.
fn check(shell: &Shell, name: &str, features: &str, choose: impl FnOnce(&mut Command) -> &mut Command) -> Result<()> {
    let copy = shell.target().join("dependencies").join(name);
    copy_sources(shell, &copy)?;
    let cargo = |arguments: &[&str]| {
        let mut command = shell.cargo(arguments);
        command.current_dir(&copy);
        // The copies share a target directory, because they have many dependencies in common.
        command.env("CARGO_TARGET_DIR", shell.target().join("dependencies/target"));
        command
    };
    shell.run(choose(&mut cargo(&["update", "--quiet"])))?;
    // Choose the back end of `url` without ICU, which would be a quarter of this build.
    let chosen = fs::read_to_string(copy.join("Cargo.lock")).context("cannot read the new Cargo.lock")?;
    if chosen.contains("\"idna_adapter\"") {
        shell.run(&mut cargo(&["update", "--quiet", "idna_adapter", "--precise", "1.0.0"]))?;
    }
    // An old tokio selects actix-server 2.8, which does not build with actix-rt 2.15.
    if name == "oldest" {
        shell.run(&mut cargo(&["update", "--quiet", "actix-rt", "--precise", "2.11.0"]))?;
    }
    shell.run(&mut cargo(&[
        "clippy",
        "--workspace",
        "--features",
        features,
        "--",
        "-D",
        "warnings",
    ]))
}

fn copy_sources(shell: &Shell, copy: &Path) -> Result<()> {
    if copy.exists() {
        fs::remove_dir_all(copy).with_context(|| format!("cannot remove {}", copy.display()))?;
    }
    let consumers = copy.join("tests");
    fs::create_dir_all(&consumers).with_context(|| format!("cannot make {}", consumers.display()))?;
    shell.run(
        shell
            .command("cp")
            .args(["-R", "Cargo.lock", "lock-macros", "lock-runtime"])
            .arg(copy),
    )?;
    shell.run(shell.command("cp").args(["-R", "tests/consumers"]).arg(&consumers))?;

    let manifest = fs::read_to_string(shell.root().join("Cargo.toml")).context("cannot read Cargo.toml")?;
    fs::write(copy.join("Cargo.toml"), with_members(&manifest, MEMBERS)?)
        .with_context(|| format!("cannot write Cargo.toml in {}", copy.display()))?;
    for library in ["lock-macros", "lock-runtime"] {
        let path = copy.join(library).join("Cargo.toml");
        let manifest = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        fs::write(&path, without_dev_dependencies(&manifest))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Removes the dev-dependencies. Users do not build them, but they would affect version resolution.
fn without_dev_dependencies(manifest: &str) -> String {
    let mut is_dev = false;
    let lines = manifest.split_inclusive('\n').filter(|line| {
        if line.starts_with('[') {
            is_dev = line.starts_with("[dev-dependencies");
        }
        !is_dev
    });
    lines.collect()
}

/// Returns the root manifest with its members replaced by `members`.
fn with_members(manifest: &str, members: &str) -> Result<String> {
    let (before, rest) = manifest
        .split_once("\nmembers = [")
        .context("Cargo.toml names no members")?;
    let (_, after) = rest
        .split_once("]\n")
        .context("Cargo.toml's list of members has no end")?;
    let after: Vec<_> = after
        .lines()
        .filter(|line| !line.starts_with("default-members"))
        .collect();
    Ok(format!("{before}\n{members}\n{}\n", after.join("\n")))
}
