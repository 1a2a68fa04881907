//! Checks this version against the revisions that CONTRIBUTING.md lists.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use crate::shell::Shell;
use crate::{baseline, etcd, test};

/// The first line of the table in CONTRIBUTING.md.
const TABLE: &str = "| revision | schema |";

/// It must know the format of rustdoc's JSON, which changes with the compiler.
const SEMVER_CHECKS: &str = "0.51.0";

/// The folders of the crates with an API. cargo-semver-checks cannot check a macro or a program.
const LIBRARIES: [&str; 4] = [
    "lock-runtime",
    "extras/lock-etcd",
    "extras/lock-kubernetes",
    "extras/lock-mysql",
];

/// Opens the data that each revision has stored.
///
/// # Errors
/// When git does not know a revision, or a test fails.
pub(crate) fn stored_data(shell: &Shell) -> Result<()> {
    for revision in revisions(shell)? {
        let root = baseline::unpack(shell, &revision)?;
        test::read_stored_data(shell, &root).with_context(|| format!("the data of {revision} does not open"))?;
    }
    Ok(())
}

/// Compares the public API with that of the last release.
///
/// # Errors
/// When a crate does not build, or a change needs a higher version than the crate has.
pub(crate) fn public_api(shell: &Shell) -> Result<()> {
    let revisions = revisions(shell)?;
    let release = baseline::unpack(shell, revisions.last().context("there is no last release")?)?;
    etcd::provide_protoc(shell)?;
    let program = provide_semver_checks(shell)?;
    for library in LIBRARIES {
        let manifest = shell.root().join(library).join("Cargo.toml");
        // By default, it enables all features whose names do not begin with `_`.
        let mut command = shell.command(&program);
        command.args(["semver-checks", "--manifest-path"]).arg(manifest);
        shell.run(command.arg("--baseline-root").arg(release.join(library)))?;
    }
    Ok(())
}

/// Builds cargo-semver-checks in the target directory, unless an earlier run has.
fn provide_semver_checks(shell: &Shell) -> Result<PathBuf> {
    let folder = shell.target().join("semver-checks-program");
    let mut install = shell.cargo(["install", "--locked", "cargo-semver-checks", "--version", SEMVER_CHECKS]);
    shell.run(install.arg("--root").arg(&folder))?;
    Ok(folder.join("bin/cargo-semver-checks"))
}

/// Returns the listed revisions. The last one is the last release.
fn revisions(shell: &Shell) -> Result<Vec<String>> {
    let text = fs::read_to_string(shell.root().join("CONTRIBUTING.md")).context("cannot read CONTRIBUTING.md")?;
    let revisions: Vec<_> = text
        .lines()
        .skip_while(|line| !line.starts_with(TABLE))
        .skip(2)
        .map_while(|row| row.strip_prefix("| ")?.split(' ').next())
        .map(str::to_owned)
        .collect();
    ensure!(
        !revisions.is_empty(),
        "CONTRIBUTING.md lists no revision; write a table that begins with `{TABLE}`"
    );
    Ok(revisions)
}
