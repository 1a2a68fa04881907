//! `--baseline`: half of the child processes come from another revision, as in a rolling deploy.
//!
//! They run that revision's build of this program. So the arguments of child processes, their
//! messages and the names of the jobs' functions must stay compatible with the previous release.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;
use lock_tests::process;

/// The revisions of the child processes.
#[derive(Args, Debug, Clone)]
pub(crate) struct Revisions {
    /// Build half of the processes from this git revision
    // xtask builds the revision, and passes the path of its program instead.
    #[arg(long, value_name = "REV")]
    baseline: Option<PathBuf>,
}

/// The revision of one child process. A process that replaces it has the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Revision {
    /// That of the parent process.
    Own,
    Other,
}

impl Revisions {
    pub(crate) fn are_mixed(&self) -> bool {
        self.baseline.is_some()
    }

    /// Returns a revision for each process that a run begins with. It never ends.
    pub(crate) fn alternate(&self) -> impl Iterator<Item = Revision> + use<> {
        let other = self.are_mixed().then_some(Revision::Other);
        other.into_iter().chain([Revision::Own]).cycle()
    }

    /// Returns a command for this revision's program.
    pub(crate) fn command(&self, revision: Revision) -> Result<Command> {
        Ok(match (&self.baseline, revision) {
            (Some(program), Revision::Other) => process::command(program),
            _ => process::command(std::env::current_exe().context("cannot find this program's own path")?),
        })
    }

    /// Fails unless each revision has done some of the `work`. A revision that cannot use the
    /// server, or cannot read the jobs, does no harm, so no other check would notice it.
    pub(crate) fn check_both_worked(&self, work: &str, count: impl Fn(Revision) -> Result<usize>) -> Result<()> {
        if self.are_mixed() {
            let (own, other) = (count(Revision::Own)?, count(Revision::Other)?);
            println!("{work}: {own} by this revision, {other} by the other");
            ensure!(
                own > 0 && other > 0,
                "one revision has no {work}; compare their formats and schemas, or use more time and processes"
            );
        }
        Ok(())
    }
}
