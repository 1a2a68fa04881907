//! Encodes requests and decodes replies. Both are JSON, so that a later version can add a field
//! without a new function on the server.

use std::io;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::ser::{CharEscape, CompactFormatter, Formatter};
use serde_json::{Serializer, Value};

/// The escape character U+0001, as it is written in JSON. A lock key may contain NUL, which
/// PostgreSQL cannot store in `text`. So NUL is sent as U+0001 followed by `0`, and U+0001 itself
/// as U+0001 followed by `1`.
pub(super) const ESCAPE: &str = r"\u0001";
/// The cap on durations sent to the server: 200 years. That is longer than any option allows, and
/// well within the range of `timestamptz`.
const MAX_MILLIS: u64 = 200 * 365 * 24 * 60 * 60 * 1_000;

struct EscapeNul;

impl Formatter for EscapeNul {
    fn write_char_escape<W: ?Sized + io::Write>(&mut self, writer: &mut W, escape: CharEscape) -> io::Result<()> {
        match escape {
            CharEscape::AsciiControl(byte @ (0 | 1)) => write!(writer, "{ESCAPE}{byte}"),
            escape => CompactFormatter.write_char_escape(writer, escape),
        }
    }
}

pub(crate) fn encode(request: &impl Serialize) -> String {
    let mut json = Vec::with_capacity(256);
    // Requests contain only strings and numbers, so serialization cannot fail.
    drop(request.serialize(&mut Serializer::with_formatter(&mut json, EscapeNul)));
    String::from_utf8(json).unwrap_or_default()
}

pub(crate) fn decode<T: DeserializeOwned>(mut reply: Value) -> Option<T> {
    unescape(&mut reply);
    serde_json::from_value(reply).ok()
}

fn unescape(value: &mut Value) {
    match value {
        Value::String(text) if text.contains('\u{1}') => {
            *text = text.replace("\u{1}0", "\0").replace("\u{1}1", "\u{1}")
        }
        Value::Array(values) => values.iter_mut().for_each(unescape),
        Value::Object(fields) => fields.values_mut().for_each(unescape),
        _ => {}
    }
}

/// Converts to milliseconds, rounding up, so that nothing expires earlier on the server than on the
/// client.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).map_or(MAX_MILLIS, |millis| millis.min(MAX_MILLIS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_with_nul_is_escaped_and_round_trips() {
        for original in ["a\0b", "\u{1}0", "\u{1}1", "\u{1}\0\u{1}\u{1}10"] {
            let sent: Value = serde_json::from_str(&encode(&original)).unwrap();
            assert!(!sent.as_str().unwrap().contains('\0'));
            assert_eq!(decode::<String>(sent).unwrap(), original);
        }
    }
}
