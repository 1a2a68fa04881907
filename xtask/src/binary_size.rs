//! The scenario `size` of `cargo xtask bench`: the README's first program, as a stripped binary.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::shell::Shell;
use crate::{baseline, readme};

/// Prints the size for this tree, beside that for `revision` if there is one.
///
/// # Errors
/// When a build fails.
pub(crate) fn run(shell: &Shell, revision: Option<&str>) -> Result<()> {
    let now = megabytes(shell, shell.root(), &shell.target().join("binary-size"))?;
    let Some(revision) = revision else {
        println!("\nThe README's program, stripped: {now:.2} MB");
        return Ok(());
    };
    let root = std::path::absolute(baseline::unpack(shell, revision)?)?;
    let before = megabytes(shell, &root, &root.join("binary-size"))?;
    let ratio = now / before;
    println!("\nThe README's program, stripped: {now:.2} MB, or {ratio:.2} of {before:.2} MB at {revision}");
    Ok(())
}

/// Builds the program in the folder `project`, with the library and the Cargo.lock at `root`.
fn megabytes(shell: &Shell, root: &Path, project: &Path) -> Result<f64> {
    let library = root.join("lock-runtime");
    let manifest = format!(
        r#"[workspace]

[package]
name = "shop"
edition = "2024"

[dependencies]
lock-runtime = {{ path = {library:?} }}
tokio = {{ version = "1", features = ["macros", "rt-multi-thread"] }}

[profile.release]
strip = true
"#
    );
    let readme = fs::read_to_string(shell.root().join("README.md")).context("cannot read README.md")?;
    fs::create_dir_all(project.join("src")).with_context(|| format!("cannot make {}", project.display()))?;
    fs::write(project.join("Cargo.toml"), manifest)?;
    fs::write(project.join("src/main.rs"), readme::code(&readme, "rust")?)?;
    fs::copy(root.join("Cargo.lock"), project.join("Cargo.lock"))?;

    let mut build = shell.cargo(["build", "--release"]);
    shell.run(build.current_dir(project).env("CARGO_TARGET_DIR", "target"))?;
    let bytes = fs::metadata(project.join("target/release/shop"))?.len();
    Ok(f64::from(u32::try_from(bytes)?) / 1e6)
}
