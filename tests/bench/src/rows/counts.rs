//! Rows `code` and `crates`: how large the library is, and how much it brings along. Counted, not measured.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::bench::{Bench, Measured};
use crate::report::{Check, Row};
use crate::source::{create, repository};

/// The commit that the code is compared with.
const BEFORE: &str = "2cf9e2c";
const NOW: &str = "now";
const ROOT: &str = "lock-runtime/src/lib.rs";

/// Counts for both rows.
pub(crate) fn run(bench: &Bench) -> Result<()> {
    if bench.wants_serverless("code")? {
        let mut row = Row::new(11, "code", "lines of Rust in lock-runtime/src without `#[cfg(test)]`")
            .figures(&[("lines", "")])
            .base(BEFORE)
            .check(Check::ratio(&format!("against {BEFORE}"), NOW, BEFORE, "lines").at_most(5.0 / 6.0));
        let current = |path: &Path| Ok(fs::read_to_string(repository()?.join(path)).ok());
        bench.rounds(&mut row, 1, &[BEFORE, NOW], |variant| {
            let lines = match variant {
                BEFORE => production_lines(Path::new(ROOT), &committed)?,
                _ => production_lines(Path::new(ROOT), &current)?,
            };
            Ok(Measured::of(&[("lines", lines as f64)]))
        });
        bench.finish(row)?;
    }
    if bench.wants_serverless("crates")? {
        let mut row = Row::new(
            12,
            "crates",
            "small application with the library's default features, and tokio",
        )
        .figures(&[("crates", "")])
        .check(Check::value("crates in its Cargo.lock, without itself", NOW, "crates").at_most(80.0));
        bench.rounds(&mut row, 1, &[NOW], |_| {
            let count = crates(&bench.folder().join("application"))?;
            Ok(Measured::of(&[("crates", count as f64)]))
        });
        bench.finish(row)?;
    }
    Ok(())
}

/// A file as it was then; `None`: there was none. (Only a clone with its history has it.)
fn committed(path: &Path) -> Result<Option<String>> {
    let git = |arguments: &[&str]| {
        Command::new("git")
            .args(arguments)
            .current_dir(repository()?)
            .output()
            .context("git")
    };
    ensure!(
        git(&["cat-file", "-e", BEFORE])?.status.success(),
        "this clone does not have the commit {BEFORE}"
    );
    let output = git(&["show", &format!("{BEFORE}:{}", path.display())])?;
    Ok(output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned()))
}

/// The lines of a module's file and of the files of its modules, without what only tests have.
fn production_lines(path: &Path, read: &dyn Fn(&Path) -> Result<Option<String>>) -> Result<usize> {
    let text = read(path)?.with_context(|| format!("there is no {}", path.display()))?;
    let lines = without_tests(&text);
    let mut count = lines.len();
    for module in lines.iter().filter_map(|line| module(line)) {
        let folder = match path.file_stem().and_then(|stem| stem.to_str()) {
            Some("lib" | "mod") => path.with_file_name(""),
            _ => path.with_extension(""),
        };
        let mut file = folder.join(format!("{module}.rs"));
        if read(&file)?.is_none() {
            file = folder.join(module).join("mod.rs");
        }
        count += production_lines(&file, read)?;
    }
    Ok(count)
}

/// `name` of `mod name;`, which may be public.
fn module(line: &str) -> Option<&str> {
    let (visibility, name) = line.strip_suffix(';')?.split_once("mod ")?;
    (visibility.is_empty() || visibility.starts_with("pub") && visibility.ends_with(' ')).then_some(name)
}

/// Leaves out each item under `#[cfg(test)]`. rustfmt ends an item with a line that is indented as its first one.
fn without_tests(text: &str) -> Vec<&str> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut lines = text.lines();
    let mut kept = Vec::new();
    while let Some(line) = lines.next() {
        if line.trim_start() == "#[cfg(test)]" {
            lines.find(|end| indent(end) == indent(line) && end.ends_with(['}', ';', ',']));
        } else {
            kept.push(line);
        }
    }
    kept
}

/// What `cargo add lock-runtime` and `cargo add tokio` bring along, for all platforms.
fn crates(folder: &Path) -> Result<usize> {
    create(
        folder,
        r#"tokio = { version = "1", features = ["macros", "rt-multi-thread"] }"#,
        "",
    )?;
    // Leaves in the lock file only what this crate needs.
    let output = Command::new("cargo")
        .args(["update", "--quiet", "--workspace", "--manifest-path"])
        .arg(folder.join("Cargo.toml"))
        .output()
        .context("cargo")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lock = fs::read_to_string(folder.join("Cargo.lock"))?;
    Ok(lock.matches("[[package]]").count() - 1)
}

#[cfg(test)]
mod tests {
    //! Files of a few lines.

    use std::path::Path;

    use super::production_lines;

    #[test]
    fn what_only_tests_have_is_not_counted() {
        let files = [
            ("src/lib.rs", "mod a;\npub(crate) mod b;\n#[cfg(test)]\nmod c;\n"),
            (
                "src/a.rs",
                "struct A {\n    #[cfg(test)]\n    only: u8,\n    other: u8,\n}\n",
            ),
            (
                "src/b/mod.rs",
                "mod d;\n\n#[cfg(test)]\nmod tests {\n    fn test() {}\n}\n",
            ),
            ("src/b/d.rs", "//! D.\n"),
            ("src/c.rs", "//! C.\n"),
        ];
        let read = |path: &Path| {
            let file = files.iter().find(|(name, _)| Path::new(name) == path);
            Ok(file.map(|(_, text)| (*text).to_owned()))
        };
        // lib.rs has 2, a.rs 3, b/mod.rs 2, d.rs 1.
        assert_eq!(production_lines(Path::new("src/lib.rs"), &read).unwrap(), 8);
    }
}
