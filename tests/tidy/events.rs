//! Checks that the spans and metrics which `guide::production` lists exist in the code.

use crate::readme::table_rows;
use crate::{assert_none, files, read};

const PAGE: &str = "lock-runtime/src/guide/production.md";

#[test]
fn documented_spans_exist_with_their_fields() {
    let (page, code) = (read(PAGE), runtime_code());
    let spans = code.split("_span!(").skip(1);
    let spans: Vec<_> = spans.filter_map(|rest| rest.split(");").next()).collect();
    let unknown = table_rows(&page, "| span |").into_iter().filter(|row| {
        // The first name is that of the span, and the others are its fields.
        let names: Vec<_> = row.split('`').skip(1).step_by(2).collect();
        !spans.iter().any(|span| {
            let mut arguments = span.split(',').filter_map(|argument| argument.split('=').next());
            names
                .iter()
                .all(|name| arguments.any(|argument| argument.trim().trim_matches('"') == *name))
        })
    });
    assert_none(
        "no span has this name and these fields, in this order",
        unknown.map(str::to_owned),
    );
}

#[test]
fn documented_metrics_exist() {
    let (page, code) = (read(PAGE), runtime_code());
    let rows = table_rows(&page, "| metric |").into_iter();
    let names = rows.map(|row| row.split('`').nth(1).unwrap_or(row));
    let unknown = names.filter(|name| !code.contains(&format!("\"{name}\"")));
    assert_none("no metric has this name", unknown.map(str::to_owned));
}

/// Returns the source of `lock-runtime`, without comments.
fn runtime_code() -> String {
    let files = files("lock-runtime/src", ".rs");
    files
        .iter()
        .flat_map(|file| file.code())
        .map(|(_, line)| line)
        .collect()
}
