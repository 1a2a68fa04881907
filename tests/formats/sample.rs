//! The files in `samples`.
//!
//! A line is one stored item or message, with ` | ` between its fields. `⇥` is a tab, `↵` a line
//! break, and `␣` a final space. A part in `«…»` differs between runs: a time or an id must keep
//! its width and punctuation, a shorter number may be any number, and words may be any text.

use std::time::Duration;

use lock_tests::TIMEOUT;
use tokio::time::{Instant, sleep};

/// The number of digits of a time in milliseconds.
const TIME_WIDTH: usize = 13;

/// The end of a lock's value. One field could pass for a mode's name, and one for a number of permits.
pub(crate) const LATER_FIELDS: &str = "\tlater\t7";

pub(crate) struct Sample(pub(crate) &'static str);

impl Sample {
    pub(crate) fn lines(&self) -> impl Iterator<Item = String> {
        self.0
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(|line| line.replace('␣', " "))
    }

    /// Returns the fields of each line, as the server has them.
    pub(crate) fn items(&self) -> impl Iterator<Item = Vec<String>> {
        let stored = |field: &str| field.replace(['«', '»'], "").replace('⇥', "\t").replace('↵', "\n");
        self.lines().map(move |line| line.split(" | ").map(stored).collect())
    }

    /// Waits until `dump` returns all lines of the sample, and no others.
    pub(crate) async fn assert_reproduced(&self, mut dump: impl FnMut() -> Vec<String>) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let visible = |line: String| line.replace('\t', "⇥").replace('\n', "↵");
            let found: Vec<_> = dump().into_iter().map(visible).collect();
            let missing = self
                .lines()
                .filter(|pinned| !found.iter().any(|line| fits(pinned, line)));
            let new = found
                .iter()
                .filter(|line| !self.lines().any(|pinned| fits(&pinned, line)));
            let mut changes: Vec<_> = missing.map(|line| format!("- {line}")).collect();
            changes.extend(new.map(|line| format!("+ {line}")));
            if changes.is_empty() {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "a format has changed; follow \"Changing a format\" in CONTRIBUTING.md\n{}",
                changes.join("\n")
            );
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Returns a stored text as a later version might write it, with more fields.
pub(crate) fn grown(text: &str) -> String {
    if let Some(fields) = text.strip_prefix("{\"") {
        return format!("{{\"later\":[1],\"{fields}");
    }
    if let Some((value, entry)) = text.split_once('\n') {
        return format!("{}\n{entry} later 7", grown(value));
    }
    if let Some(value) = text.strip_suffix("\t-waited") {
        return format!("{}\t-waited", grown(value));
    }
    let is_lock_value = text.contains('\t');
    if is_lock_value {
        format!("{text}{LATER_FIELDS}")
    } else {
        text.to_owned()
    }
}

/// Replaces the variable parts of `pinned` with `values`.
pub(crate) fn fill(pinned: &str, values: [&str; 3]) -> String {
    let fixed = pinned.split(['«', '»']).step_by(2);
    fixed
        .zip(values.into_iter().chain([""]))
        .flat_map(<[_; 2]>::from)
        .collect()
}

pub(crate) fn fits(pinned: &str, line: &str) -> bool {
    let shape = |text: &str| text.replace(|character: char| character.is_ascii_hexdigit(), "0");
    let rest = pinned
        .split(['«', '»'])
        .enumerate()
        .try_fold(line, |rest, (index, part)| {
            if index % 2 == 0 {
                rest.strip_prefix(part)
            } else if part.contains(' ') {
                Some(&rest[rest.find('"')?..])
            } else if part.len() < TIME_WIDTH {
                let is_digit = |character: char| character.is_ascii_digit();
                Some(rest.strip_prefix(is_digit)?.trim_start_matches(is_digit))
            } else {
                let (found, rest) = rest.split_at_checked(part.len())?;
                (shape(found) == shape(part)).then_some(rest)
            }
        });
    rest == Some("")
}

#[test]
fn only_marked_parts_may_differ() {
    let pinned = "a «1» «1700000000000»";
    assert!(fits(pinned, "a 25 1800000000123"));
    for changed in [
        "b 1 1700000000000",
        "a  1700000000000",
        "a 1 1700000000",
        "a 1 1700000000000000",
    ] {
        assert!(!fits(pinned, changed), "{changed}");
    }
}
