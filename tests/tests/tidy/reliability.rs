//! Checks that every test named in RELIABILITY.md and ARCHITECTURE.md exists.

use std::collections::BTreeSet;

use crate::{assert_none, files, read};

/// The names in backquotes that are a module and a function.
fn named(cell: &str) -> Vec<(&str, &str)> {
    let quoted = cell.split('`').skip(1).step_by(2);
    quoted.filter_map(|name| name.split_once("::")).collect()
}

#[test]
fn every_test_that_a_document_names_is_there() {
    let tests: BTreeSet<(String, String)> = files("", ".rs")
        .into_iter()
        .flat_map(|file| {
            let module = file.path.rsplit('/').next().unwrap().trim_end_matches(".rs").to_owned();
            functions(&file.text)
                .map(move |name| (module.clone(), name))
                .collect::<Vec<_>>()
        })
        .collect();
    assert!(tests.len() > 500, "this test does not find the tests: {}", tests.len());
    let rules = read("ARCHITECTURE.md");
    let (_, rules) = rules.split_once("## Invariants").unwrap();
    let mut missing = Vec::new();
    for (document, text) in [("RELIABILITY.md", &*read("RELIABILITY.md")), ("ARCHITECTURE.md", rules)] {
        let mut named = named(text);
        assert!(named.len() > 10, "{document} names no tests");
        named.retain(|(module, name)| !tests.contains(&((*module).to_owned(), (*name).to_owned())));
        missing.extend(
            named
                .iter()
                .map(|(module, name)| format!("{document}: {module}::{name}")),
        );
    }
    assert_none("a document names a test that is not there", missing);
}

/// The names of all functions of a file.
fn functions(text: &str) -> impl Iterator<Item = String> {
    text.lines().filter_map(|line| {
        let rest = line
            .trim_start()
            .trim_start_matches("pub ")
            .trim_start_matches("async ");
        let (name, _) = rest.strip_prefix("fn ")?.split_once(['(', '<'])?;
        Some(name.to_owned())
    })
}
