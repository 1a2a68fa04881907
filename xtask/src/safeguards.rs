//! `cargo xtask safeguards`: removes one safeguard at a time, and checks that a test notices. Unlike
//! cargo-mutants, this reaches the Lua and the SQL.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::integrations;
use crate::packages::{self, OPENSSL, PGBOUNCER, PGPOOL, POSTGRES, REDIS};
use crate::readme::copy_repository;
use crate::shell::Shell;

/// Its head describes its format.
const LIST: &str = include_str!("../../tests/safeguards.txt");

struct Safeguard {
    name: &'static str,
    /// A suite in `tests`, `unit`, or `integrations/` and a suite of that workspace.
    suite: &'static str,
    test: &'static str,
    /// The file below `lock-runtime/src`, a text in it, and its replacement.
    edits: Vec<[&'static str; 3]>,
}

/// # Errors
/// When a safeguard's text is not found, or its test does not depend on it.
pub(crate) fn run(shell: &Shell, only: Option<&str>) -> Result<()> {
    packages::missing(shell, &[REDIS, POSTGRES, PGBOUNCER, PGPOOL, OPENSSL].concat()).provide(shell)?;
    let mut safeguards = parse()?;
    safeguards.retain(|safeguard| safeguard.name.contains(only.unwrap_or_default()));
    ensure!(
        !safeguards.is_empty(),
        "no safeguard in tests/safeguards.txt has that name"
    );
    let copy = shell.target().join("safeguards/sources");
    shell.run(shell.command("rm").arg("-rf").arg(&copy))?;
    copy_repository(shell, &copy)?;
    for safeguard in &safeguards {
        let passes = safeguard.test_passes(shell, &copy)?;
        ensure!(passes, "{} fails with all safeguards in place", safeguard.test);
    }
    let mut unnoticed = Vec::new();
    for safeguard in &safeguards {
        let sources = copy.join("lock-runtime/src");
        for [file, text, replacement] in &safeguard.edits {
            let source = fs::read_to_string(sources.join(file))?;
            fs::write(sources.join(file), source.replace(text, replacement))?;
        }
        if safeguard.test_passes(shell, &copy)? {
            unnoticed.push(safeguard.name);
        }
        for [file, ..] in &safeguard.edits {
            // Not `fs::copy`, which may keep the old time, so that Cargo would not build again.
            fs::write(
                sources.join(file),
                fs::read(shell.root().join("lock-runtime/src").join(file))?,
            )?;
        }
    }
    ensure!(unnoticed.is_empty(), "no test fails without: {}", unnoticed.join("; "));
    println!("\neach of {} safeguards is needed by its test", safeguards.len());
    Ok(())
}

impl Safeguard {
    fn test_passes(&self, shell: &Shell, copy: &Path) -> Result<bool> {
        let command = || {
            let mut command = shell.cargo(["test", "--quiet"]);
            command.env("CARGO_TARGET_DIR", shell.target().join("safeguards/target"));
            command.env("CARGO_INCREMENTAL", "1").env("RUST_BACKTRACE", "0");
            command.current_dir(copy);
            match (self.suite, self.suite.strip_prefix("integrations/")) {
                (_, Some(suite)) => command
                    .args(["--test", suite])
                    .current_dir(copy.join(integrations::FOLDER)),
                ("unit", _) => command.args(["--package=lock-runtime", "--features=__all_tests", "--lib"]),
                (suite, _) => command.args(["--package=lock-tests", "--test", suite]),
            };
            command
        };
        // An edit that does not compile must not count as noticed.
        shell.run(command().arg("--no-run"))?;
        Ok(shell.status(command().args(["--", "--exact", self.test]))?.success())
    }
}

fn parse() -> Result<Vec<Safeguard>> {
    let parse_entry = |entry: &'static str| {
        let mut lines = entry.lines();
        let (name, (suite, test)) = (lines.next()?, lines.next()?.split_once(' ')?);
        let lines: Vec<_> = lines.collect();
        let edits = lines.chunks(3).map(|edit| match edit {
            [file, text, replacement] => Some([*file, text.strip_prefix("- ")?, replacement.strip_prefix('+')?.trim()]),
            _ => None,
        });
        let edits = edits.collect::<Option<_>>()?;
        Some(Safeguard {
            name,
            suite,
            test,
            edits,
        })
    };
    let entries = LIST.split("\n\n").skip(1);
    entries
        .map(|entry| parse_entry(entry).with_context(|| format!("malformed safeguard:\n{entry}")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_text_is_still_in_the_sources() -> Result<()> {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../lock-runtime/src");
        for Safeguard { name, edits, .. } in parse()? {
            for [file, text, _] in edits {
                let source = fs::read_to_string(sources.join(file))?;
                ensure!(source.contains(text), "{name}: {file} no longer has `{text}`");
            }
        }
        Ok(())
    }
}
