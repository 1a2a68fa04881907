//! Lints for the packages that have a step of their own.

use anyhow::Result;

use crate::shell::Shell;

/// Runs clippy and rustdoc for a package that the other steps leave out.
///
/// # Errors
/// When either reports a warning.
pub(crate) fn package(shell: &Shell, package: &str) -> Result<()> {
    let mut clippy = shell.cargo(["clippy", "--package", package, "--all-targets"]);
    shell.run(clippy.args(["--test=*", "--", "-D", "warnings"]))?;
    let mut doc = shell.cargo(["doc", "--package", package, "--no-deps", "--lib", "--examples"]);
    shell.run(doc.env("RUSTDOCFLAGS", "-D warnings"))
}
