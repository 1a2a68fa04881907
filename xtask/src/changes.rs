//! Finds the changed files, so that `cargo xtask ci` can skip the steps whose code is unchanged.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::shell::Shell;

/// Returns the commit to compare the work tree with. In order of preference, that is `CI_BASE`, the
/// last commit that passed, the merge base with upstream, or the parent of `HEAD`.
pub(crate) fn base(shell: &Shell) -> String {
    let named = std::env::var("CI_BASE").ok().filter(|name| !name.is_empty());
    let passed = || commit(shell, &fs::read_to_string(last_passed(shell)).ok()?);
    let pushed = || {
        git(shell, &["merge-base", "HEAD", "@{upstream}"]).filter(|base| Some(base) != commit(shell, "HEAD").as_ref())
    };
    named
        .or_else(passed)
        .or_else(pushed)
        .unwrap_or_else(|| "HEAD~".to_owned())
}

/// Whether a file in `folder` differs from `base`. True if git cannot tell.
pub(crate) fn touches(shell: &Shell, base: &str, folder: &str) -> bool {
    git(shell, &["diff", "--quiet", base, "--", folder]).is_none()
}

/// Records `HEAD` as the next [`base`], unless there are uncommitted changes.
///
/// # Errors
/// When the target directory cannot be written.
pub(crate) fn record_pass(shell: &Shell) -> Result<()> {
    match commit(shell, "HEAD").filter(|head| !touches(shell, head, ".")) {
        Some(head) => fs::create_dir_all(shell.target())
            .and_then(|()| fs::write(last_passed(shell), head))
            .context("cannot record the commit that has passed"),
        None => Ok(()),
    }
}

fn last_passed(shell: &Shell) -> PathBuf {
    shell.target().join("ci-passed")
}

fn commit(shell: &Shell, name: &str) -> Option<String> {
    git(shell, &["rev-parse", "--verify", &format!("{name}^{{commit}}")])
}

/// What git prints, if it succeeds.
fn git(shell: &Shell, arguments: &[&str]) -> Option<String> {
    let output = shell.command("git").args(arguments).output().ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
