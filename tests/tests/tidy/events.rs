//! Checks the list of spans and events against the code that emits them.

use std::collections::BTreeSet;

use crate::{File, files, read};

const LIST: &str = "lock-runtime/src/telemetry/events.md";

#[test]
fn every_span_and_event_is_listed_with_its_level_and_fields() {
    let list = read(LIST);
    let listed: BTreeSet<_> = list.lines().filter(|line| line.starts_with("| `")).collect();
    let rows: Vec<_> = files("lock-runtime/src", ".rs").iter().flat_map(rows).collect();
    assert!(rows.len() > 30, "this test does not find the events: {rows:#?}");
    let written: BTreeSet<_> = rows.iter().map(String::as_str).collect();
    let missing: Vec<_> = written.difference(&listed).copied().collect();
    let surplus: Vec<_> = listed.difference(&written).copied().collect();
    assert!(
        missing.is_empty() && surplus.is_empty(),
        "{LIST} lacks these lines:\n{}\nand has these, which no code writes:\n{}",
        missing.join("\n"),
        surplus.join("\n")
    );
}

#[test]
fn a_duration_in_a_span_or_an_event_is_a_number_with_its_unit() {
    let list = read(LIST);
    let names = [
        "waited",
        "held",
        "late",
        "lasted",
        "remaining",
        "pause",
        "age",
        "difference",
    ];
    for name in names {
        assert!(!list.contains(&format!("`{name}`")), "{name} is to be {name}_ms");
    }
}

/// What this file writes, each as its line of the list.
fn rows(file: &File) -> Vec<String> {
    // Not the examples in the documentation.
    let code: Vec<_> = file.code().map(|(_, line)| line).collect();
    let code = code.join("\n");
    let mut rows = Vec::new();
    for level in ["error", "warn", "info", "debug", "trace"] {
        for (name, what) in [(format!("{level}!("), "event"), (format!("{level}_span!("), "span")] {
            for (at, _) in code.match_indices(&name) {
                if code[..at].ends_with(|before: char| before.is_alphanumeric() || before == '_') {
                    continue;
                }
                rows.push(row(what, level, &arguments(&code[at + name.len()..])));
            }
        }
    }
    rows
}

fn row(what: &str, level: &str, arguments: &[String]) -> String {
    let is_text = |argument: &&String| argument.starts_with('"');
    let text = arguments.iter().find(is_text).map_or("", |text| text.trim_matches('"'));
    let fields: Vec<_> = arguments
        .iter()
        .filter(|argument| !is_text(argument) && !argument.starts_with("parent:"))
        .map(|field| {
            let name = field.split('=').next().unwrap_or_default();
            format!("`{}`", name.trim().trim_start_matches(['%', '?']))
        })
        .collect();
    format!("| `{level}` | {what} | {text} | {} |", fields.join(" "))
}

/// The arguments of a macro, from behind its opening bracket to the closing one.
fn arguments(code: &str) -> Vec<String> {
    let (mut arguments, mut depth, mut in_text) = (vec![String::new()], 0, false);
    for letter in code.chars() {
        match letter {
            '"' => in_text = !in_text,
            '(' | '[' | '{' if !in_text => depth += 1,
            ')' if !in_text && depth == 0 => break,
            ')' | ']' | '}' if !in_text => depth -= 1,
            ',' if !in_text && depth == 0 => {
                arguments.push(String::new());
                continue;
            }
            _ => {}
        }
        if let Some(last) = arguments.last_mut() {
            last.push(letter);
        }
    }
    let trimmed = arguments.iter().map(|argument| argument.trim().to_owned());
    trimmed.filter(|argument| !argument.is_empty()).collect()
}
