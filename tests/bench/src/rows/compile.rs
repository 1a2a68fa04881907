//! Rows `compile-*`: how long a crate of many annotated functions takes to compile, beside the same
//! functions under `#[tracing::instrument]`, and plain.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::bench::{Bench, Measured};
use crate::report::Row;
use crate::source::{STYLES, create, library};

const FUNCTIONS: usize = 500;

/// Measures both rows.
pub(crate) fn run(bench: &Bench) -> Result<()> {
    let folder = bench.folder().join("compile");
    for (task, what) in [("check", "cargo check"), ("build", "debug build")] {
        let name = format!("compile-{task}");
        if !bench.wants_serverless(&name)? {
            continue;
        }
        let row = Row::new(14, &name, &format!("{what} of {FUNCTIONS} annotated functions"))
            .figures(&[("s", "s")])
            .base("plain")
            .note("One crate without its dependencies, CARGO_INCREMENTAL=0.");
        measure(bench, row, &folder, task)?;
    }
    Ok(())
}

fn measure(bench: &Bench, mut row: Row, folder: &Path, task: &str) -> Result<()> {
    for (name, style) in STYLES {
        create(&folder.join(name), r#"tracing = "0.1""#, &library(style, FUNCTIONS))?;
    }
    // Compiles what all of them need.
    cargo(folder, STYLES[0].0, task)?;
    bench.rounds(&mut row, bench.size(3, 1), &super::names(&STYLES), |name| {
        let style = super::kind(&STYLES, name)?;
        // A new time of change: the crate is compiled anew, and nothing else is.
        fs::write(folder.join(name).join("src/lib.rs"), library(style, FUNCTIONS))?;
        let began = Instant::now();
        cargo(folder, name, task)?;
        Ok(Measured::of(&[("s", began.elapsed().as_secs_f64())]))
    });
    bench.finish(row)
}

/// All three in one target folder, so that what they need is compiled once.
fn cargo(folder: &Path, name: &str, task: &str) -> Result<()> {
    let output = Command::new("cargo")
        .args([task, "--quiet", "--manifest-path"])
        .arg(folder.join(name).join("Cargo.toml"))
        .env("CARGO_TARGET_DIR", folder.join("target"))
        .env("CARGO_INCREMENTAL", "0")
        .output()
        .context("cargo")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
