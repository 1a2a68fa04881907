//! Compile-fail tests: each misuse of the attribute in `err` must cause the recorded error. The valid
//! uses in `ok` are compiled into the suite `shapes`. `cargo xtask ui --bless` records new messages.

#![allow(clippy::expect_used, reason = "a test may")]

use std::fs;
use std::path::{Path, PathBuf};

#[test]
fn misuse_is_refused() {
    // There is no `pass` case, because with one trybuild builds all dependencies again, and then the
    // cases one at a time.
    let cases = trybuild::TestCases::new();
    cases.compile_fail("err/*/*.rs");
}

/// Catches follow-up errors: a case has one error, unless it declares more with `//! errors: N`.
#[test]
fn each_case_has_declared_number_of_errors() {
    let mut wrong = Vec::new();
    let fixtures = fixtures();
    assert!(fixtures.len() > 80, "too few cases were found");
    for fixture in fixtures {
        let source = fs::read_to_string(&fixture).expect("a fixture is readable");
        let expected = source
            .lines()
            .find_map(|line| line.strip_prefix("//! errors: "))
            .map_or(1, |number| number.parse().expect("`errors:` is followed by a number"));
        let Ok(messages) = fs::read_to_string(fixture.with_extension("stderr")) else {
            wrong.push(format!("{} has no .stderr", fixture.display()));
            continue;
        };
        let found = messages.lines().filter(|line| line.starts_with("error")).count();
        if found != expected {
            wrong.push(format!(
                "{} has {found} errors instead of {expected}",
                fixture.display()
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn each_stderr_file_has_its_case() {
    for category in fs::read_dir(directory()).expect("the fixtures are there") {
        let category = category.expect("a category is readable").path();
        for file in fs::read_dir(category).expect("a category is a folder") {
            let file = file.expect("a fixture is readable").path();
            assert!(
                file.with_extension("rs").exists(),
                "{} has lost its fixture",
                file.display()
            );
        }
    }
}

fn fixtures() -> Vec<PathBuf> {
    let mut fixtures = Vec::new();
    for category in fs::read_dir(directory()).expect("the fixtures are there") {
        let category = category.expect("a category is readable").path();
        for file in fs::read_dir(category).expect("a category is a folder") {
            let file = file.expect("a fixture is readable").path();
            if file.extension().is_some_and(|extension| extension == "rs") {
                fixtures.push(file);
            }
        }
    }
    fixtures
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("err")
}
