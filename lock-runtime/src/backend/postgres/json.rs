//! Requests and replies are JSON, so a later version can add a field without a new function on the server.

use std::time::Duration;

use serde_json::Value;

/// PostgreSQL cannot store NUL in a text, but a key may have one. This character and a digit stand for it, and for itself.
const ESCAPE: char = '\u{1}';
const ESCAPED_NUL: &str = "\u{1}0";
const ESCAPED_ESCAPE: &str = "\u{1}1";

/// Two hundred years: longer than every option, and far from the end of `timestamptz`.
const MAX_MILLIS: u64 = 200 * 365 * 24 * 60 * 60 * 1_000;

pub(crate) fn encode(mut value: Value) -> String {
    escape(&mut value);
    value.to_string()
}

pub(super) fn escape(value: &mut Value) {
    match value {
        Value::String(text) if text.contains(['\0', ESCAPE]) => {
            *text = text.replace(ESCAPE, ESCAPED_ESCAPE).replace('\0', ESCAPED_NUL);
        }
        Value::Array(values) => values.iter_mut().for_each(escape),
        Value::Object(fields) => fields.values_mut().for_each(escape),
        _ => {}
    }
}

/// Reads a text that [`encode`] has written.
pub(super) fn text(value: &Value) -> Option<String> {
    Some(
        value
            .as_str()?
            .replace(ESCAPED_NUL, "\0")
            .replace(ESCAPED_ESCAPE, "\u{1}"),
    )
}

pub(super) fn array<T>(value: &Value, read: impl Fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    value.as_array()?.iter().map(read).collect()
}

/// Reads a value that may be `null`. The outer `None` means that it is unreadable.
pub(super) fn optional<T>(value: &Value, read: impl Fn(&Value) -> Option<T>) -> Option<Option<T>> {
    if value.is_null() {
        Some(None)
    } else {
        read(value).map(Some)
    }
}

pub(super) fn duration(millis: &Value) -> Option<Duration> {
    millis.as_u64().map(Duration::from_millis)
}

/// Rounds up, so that nothing ends earlier on the server than here.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).map_or(MAX_MILLIS, |millis| millis.min(MAX_MILLIS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_sent_without_nul_and_comes_back_unchanged() {
        for original in ["a\0b", "\u{1}0", "\u{1}1", "\u{1}\0\u{1}\u{1}10"] {
            let sent: Value = serde_json::from_str(&encode(original.into())).unwrap();
            assert!(!sent.as_str().unwrap().contains('\0'));
            assert_eq!(text(&sent).unwrap(), original);
        }
    }
}
