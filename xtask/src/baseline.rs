//! The sources of another git revision, for `bench --baseline` and `chaos --baseline`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::shell::Shell;

/// Unpacks a revision, unless an earlier run has, and returns the root of its workspace.
///
/// Build it in its own `target`. In ours, Cargo would take one revision's crates for the other's.
///
/// # Errors
/// When git does not know the revision, or the files cannot be written.
pub(crate) fn unpack(shell: &Shell, revision: &str) -> Result<PathBuf> {
    let mut resolve = shell.command("git");
    resolve.args(["rev-parse", "--verify", "--quiet", &format!("{revision}^{{commit}}")]);
    let commit = shell.read(&mut resolve).with_context(|| {
        format!("there is no revision `{revision}`; name a tag, a branch or a commit of this clone")
    })?;
    let commit = commit.trim();
    // A branch may move between two runs, so the folder is named after the commit.
    let root = shell.target().join("baselines").join(commit);
    if root.exists() {
        return Ok(root);
    }
    // The folder gets its name last, so that the next run does not use half of a revision.
    let (partial, archive) = (root.with_extension("partial"), root.with_extension("tar"));
    fs::create_dir_all(&partial).with_context(|| format!("cannot make {}", partial.display()))?;
    shell.run(shell.command("git").args(["archive", commit, "-o"]).arg(&archive))?;
    shell.run(shell.command("tar").arg("-xf").arg(&archive).arg("-C").arg(&partial))?;
    fs::remove_file(&archive).with_context(|| format!("cannot remove {}", archive.display()))?;
    fs::rename(&partial, &root).with_context(|| format!("cannot make {}", root.display()))?;
    Ok(root)
}
