//! Lints and coverage see an annotated function as they see a plain one.
//!
//! Each test compiles a sample without the attribute, and then with each of [`OPTIONS`].

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test may")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::{env, fs};

/// What stands for `OPTIONS` in a sample.
const OPTIONS: [&str; 5] = [
    r#"key = "order:<id>", on_conflict = "retry""#,
    r#"keys = [id.to_string()], on_conflict = "skip", ttl = TTL, error = std::convert::identity"#,
    r#"key = "order:<id>", compensate = undo(id)"#,
    r#"key = "order:<id>", once = "1h", fingerprint = id"#,
    r#"key = "order:<id>", on_conflict = "queue", retry_if = |_| true"#,
];

/// Returns a command that compiles `sample` into a folder of its own, which is also returned.
/// Without `options`, the attributes are blanked out, so that the other code keeps its place.
fn compile(compiler: &str, name: &str, sample: &str, options: Option<&str>) -> (Command, PathBuf) {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    if folder.exists() {
        fs::remove_dir_all(&folder).unwrap();
    }
    fs::create_dir_all(&folder).unwrap();
    let source = match options {
        Some(options) => sample.replace("OPTIONS", options),
        None => sample
            .replace("#[lock_runtime::", "// ")
            .replace("#[state]", "        "),
    };
    fs::write(folder.join("sample.rs"), source).unwrap();
    let mut command = Command::new(compiler);
    command.args(["--edition=2024", "--out-dir"]).arg(&folder);
    command.arg(folder.join("sample.rs"));
    command.args(lock_test_macros::dependency_flags!());
    (command, folder)
}

fn run(command: &mut Command) -> Output {
    let output = command.output().expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output
}

/// The line, the lint, the column and the message of a warning.
type Warning = (usize, String, u64, String);

fn warnings(sample: &str, options: Option<&str>) -> BTreeSet<Warning> {
    let (mut clippy, _) = compile("clippy-driver", "warnings", sample, options);
    clippy.args(["--crate-type=lib", "--emit=metadata", "--error-format=json"]);
    let output = run(clippy.arg("-Wclippy::pedantic"));
    let warning = |line: &str| {
        let warning: serde_json::Value = serde_json::from_str(line).unwrap();
        let span = warning["spans"]
            .as_array()?
            .iter()
            .find(|it| it["is_primary"] == true)?;
        Some((
            usize::try_from(span["line_start"].as_u64()?).ok()?,
            warning["code"]["code"].as_str()?.to_owned(),
            span["column_start"].as_u64()?,
            warning["message"].as_str()?.to_owned(),
        ))
    };
    String::from_utf8_lossy(&output.stderr)
        .lines()
        .filter_map(warning)
        .collect()
}

/// Returns the lines of `sample` that end with `// MARK LINT: reason`, each with its lint.
fn marked(sample: &str, mark: &str) -> BTreeSet<(usize, String)> {
    let lint = |line: &str| {
        Some(
            line.split_once(&format!(" // {mark} "))?
                .1
                .split(": ")
                .next()?
                .to_owned(),
        )
    };
    let lines = (1..).zip(sample.lines());
    lines.filter_map(|(number, line)| Some((number, lint(line)?))).collect()
}

#[test]
fn warnings_are_those_of_plain_function() {
    let sample = include_str!("warnings.txt");
    let places = |warnings: &mut dyn Iterator<Item = &Warning>| -> BTreeSet<_> {
        warnings.map(|(line, lint, ..)| (*line, lint.clone())).collect()
    };
    let plain = warnings(sample, None);
    let all_marked = &marked(sample, "warns") | &marked(sample, "loses");
    assert_eq!(places(&mut plain.iter()), all_marked);
    for options in OPTIONS {
        let annotated = warnings(sample, Some(options));
        let gained: Vec<_> = annotated.difference(&plain).collect();
        assert!(gained.is_empty(), "{options}: {gained:#?}");
        let lost = places(&mut plain.difference(&annotated));
        assert_eq!(lost, marked(sample, "loses"), "{options}");
    }
}

/// Runs `sample`, and returns for each line in the coverage report whether it has run.
fn coverage(sample: &str, options: Option<&str>) -> BTreeMap<usize, bool> {
    let tools = env::var_os("LLVM_TOOLS").expect("`cargo xtask ci --only coverage` sets LLVM_TOOLS");
    let (mut rustc, folder) = compile("rustc", "coverage", sample, options);
    run(rustc.arg("-Cinstrument-coverage"));
    let command = |program: PathBuf, arguments: &str| {
        let mut command = Command::new(program);
        command.current_dir(&folder).env("LLVM_PROFILE_FILE", "raw");
        run(command.args(arguments.split_whitespace()))
    };
    command(folder.join("sample"), "");
    command(Path::new(&tools).join("llvm-profdata"), "merge raw --output=merged");
    let export = "export sample --instr-profile=merged --format=lcov --sources sample.rs";
    let report = command(Path::new(&tools).join("llvm-cov"), export).stdout;
    let line = |line: &str| {
        let (number, count) = line.strip_prefix("DA:")?.split_once(',')?;
        Some((number.parse().ok()?, count != "0"))
    };
    String::from_utf8_lossy(&report).lines().filter_map(line).collect()
}

#[test]
fn coverage_has_each_line_of_body() {
    let sample = include_str!("coverage.txt");
    let plain = coverage(sample, None);
    for options in OPTIONS {
        let annotated = coverage(sample, Some(options));
        for (number, line) in (1..).zip(sample.lines()) {
            let found = annotated.get(&number);
            match line.split_once(" // ") {
                Some((_, mark)) => assert_eq!(found, Some(&(mark == "runs")), "{options}: {line}"),
                // A line of the attribute itself must not lower the user's figure.
                None => assert!(
                    found != Some(&false) || plain.get(&number) == found,
                    "{options}: {line}"
                ),
            }
        }
    }
}
