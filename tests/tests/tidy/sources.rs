//! Rules for each individual source file.

use crate::{File, assert_none, files};

/// Programs for the compiler to judge: some are wrong on purpose, and a `//!` would move the lines
/// that their expected output names.
const FIXTURES: &str = "tests/ui";

const LONGEST: usize = 700;

#[test]
fn every_file_starts_with_a_line_that_says_what_it_is_about() {
    let silent = files("", ".rs")
        .into_iter()
        .filter(|file| !file.is_under(FIXTURES) && !file.text.starts_with("//! "));
    assert_none("starts with no `//!`", silent.map(|file| file.path));
}

#[test]
fn no_file_is_longer_than_700_lines() {
    let length = |file: &File| file.text.lines().count();
    let long = files("", ".rs").into_iter().filter(|file| length(file) > LONGEST);
    assert_none(
        "split this by concept",
        long.map(|file| format!("{}: {} lines", file.path, length(&file))),
    );
}

#[test]
fn the_comments_of_the_libraries_are_wrapped_at_100_columns() {
    let mut findings = Vec::new();
    for (folder, extension) in [
        ("lock-kubernetes/src", ".rs"),
        ("lock-cli/src", ".rs"),
        ("lock-etcd/src", ".rs"),
        ("lock-macros/src", ".rs"),
        ("lock-runtime/src", ".rs"),
        ("lock-runtime/src", ".lua"),
        ("lock-runtime/src", ".sql"),
    ] {
        for file in files(folder, extension) {
            let mut is_code = false;
            for (index, line) in file.text.lines().enumerate() {
                let Some(comment) = line
                    .trim_start()
                    .strip_prefix("//")
                    .or(line.trim_start().strip_prefix("--"))
                else {
                    continue;
                };
                is_code ^= comment.contains("```");
                let is_table = comment.ends_with('|');
                if line.chars().count() > 100 && !is_code && !is_table {
                    findings.push(format!("{}:{}", file.path, index + 1));
                }
            }
        }
    }
    assert_none("wrap this comment", findings);
}

#[test]
fn nothing_is_left_undone_ignored_or_expected_to_panic() {
    // In pieces, so that this file is not its own finding.
    let undone = ["to", "do!("].concat();
    let words = [
        ["FIX", "ME"].concat(),
        ["#[ig", "nore"].concat(),
        ["#[should_", "panic"].concat(),
    ];
    let mut findings = Vec::new();
    for file in files("", ".rs") {
        // There a body that is not written yet is a case: it has to compile under the attribute.
        let a_case = file.is_under("tests/tests/shapes") || file.is_under(FIXTURES);
        let undone = (!a_case).then_some(&undone);
        for (number, line) in file.text.lines().enumerate() {
            if let Some(word) = words.iter().chain(undone).find(|word| line.contains(word.as_str())) {
                findings.push(format!("{}:{}: {word}", file.path, number + 1));
            }
        }
    }
    assert_none("finish it, or assert what it does today", findings);
}

#[test]
fn no_script_has_the_line_endings_of_windows() {
    let changed = files("", ".lua").into_iter().filter(|file| file.text.contains('\r'));
    assert_none(
        "the server would know it by another hash: `.gitattributes` keeps them",
        changed.map(|file| file.path),
    );
}
