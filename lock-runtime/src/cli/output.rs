//! The CLI's output: human-readable tables, or JSON for scripts.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;

pub(super) struct Output {
    pub(super) json: bool,
    /// The column widths of the current table, kept between its batches of rows.
    widths: Vec<usize>,
}

impl Output {
    pub(super) fn new(json: bool) -> Self {
        Self {
            json,
            widths: Vec::new(),
        }
    }

    pub(super) fn line(&self, line: &str) -> io::Result<()> {
        writeln!(io::stdout(), "{line}")
    }

    pub(super) fn object(&self, object: &Value) -> io::Result<()> {
        self.line(&object.to_string())
    }

    /// Prints `object` for scripts, or `line` for people.
    pub(super) fn report(&self, object: &Value, line: &str) -> io::Result<()> {
        if self.json {
            self.object(object)
        } else {
            self.line(line)
        }
    }

    /// Appends rows to the current table. Prints `titles` first if the table is new.
    pub(super) fn rows<const N: usize>(&mut self, titles: [&str; N], rows: &[[String; N]]) -> io::Result<()> {
        let mut text = String::new();
        if self.widths.is_empty() {
            self.widths = titles.iter().map(|title| title.len()).collect();
            self.widen(rows);
            push_row(&mut text, &titles, &self.widths);
        }
        self.widen(rows);
        for row in rows {
            push_row(&mut text, row, &self.widths);
        }
        io::stdout().write_all(text.as_bytes())
    }

    fn widen<const N: usize>(&mut self, rows: &[[String; N]]) {
        for row in rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }
    }

    pub(super) fn end_table(&mut self) {
        self.widths.clear();
    }

    /// Returns the height of the terminal, or `None` if stdout is not a terminal.
    pub(super) fn terminal_lines(&self) -> Option<usize> {
        let stdout = io::stdout();
        if !stdout.is_terminal() {
            return None;
        }
        /// The traditional height, for terminals that do not report their size.
        const USUAL: usize = 24;
        #[cfg(unix)]
        let lines = rustix::termios::tcgetwinsize(&stdout).map_or(USUAL, |size| usize::from(size.ws_row));
        #[cfg(not(unix))]
        let lines = USUAL;
        Some(if lines == 0 { USUAL } else { lines })
    }
}

fn push_row(text: &mut String, cells: &[impl AsRef<str>], widths: &[usize]) {
    for (index, (cell, width)) in cells.iter().zip(widths).enumerate() {
        let cell = cell.as_ref();
        text.push_str(cell);
        if index + 1 < cells.len() {
            text.extend(std::iter::repeat_n(' ', width - cell.chars().count() + 2));
        }
    }
    text.push('\n');
}

/// Escapes control characters, so that text read from the server cannot manipulate the operator's
/// terminal.
pub(super) fn printable(text: &str) -> String {
    let mut printable = String::with_capacity(text.len());
    for char in text.chars() {
        // Also escape invisible characters that change the text direction.
        if char.is_control() || (!char.is_ascii() && char.escape_debug().len() > 1) {
            printable.extend(char.escape_default());
        } else {
            printable.push(char);
        }
    }
    printable
}

/// Formats a duration in whole seconds, as in `3m 12s`.
pub(super) fn duration(duration: Duration) -> String {
    humantime::format_duration(Duration::from_secs(duration.as_secs())).to_string()
}

/// Formats a time for JSON, as in `2026-12-22T03:00:00.000Z`.
pub(super) fn timestamp(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(printable_time(time)).to_string()
}

/// Formats a time for people, as in `2026-12-22T03:00:00Z`.
pub(super) fn date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(printable_time(time)).to_string()
}

/// Limits a stored time to the years 1970 to 9999, because humantime cannot format other years.
fn printable_time(time: SystemTime) -> SystemTime {
    const END_OF_9999: Duration = Duration::from_secs(253_402_300_799);
    time.clamp(UNIX_EPOCH, UNIX_EPOCH + END_OF_9999)
}

/// Returns the elapsed time by the local clock, or zero if `since` is in the future.
pub(super) fn age(since: SystemTime) -> Duration {
    since.elapsed().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_cannot_change_the_terminal() {
        assert_eq!(printable("a\u{1b}[2J\nb 'é' \u{202e}"), "a\\u{1b}[2J\\nb 'é' \\u{202e}");
    }

    #[test]
    fn durations_have_whole_seconds() {
        assert_eq!(duration(Duration::from_millis(192_900)), "3m 12s");
        assert_eq!(duration(Duration::from_millis(900)), "0s");
    }
}
