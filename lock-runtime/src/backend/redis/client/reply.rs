//! Reads replies whose form does not depend on a script.

use redis::Value;

use crate::backend::{Applied, BackendError, BackendErrorKind};

/// Replaces the id that XADD has returned by its fence, as `lua/lib/fences.lua` makes it. Nil if a script must draw the fence: the id's second part has
/// more than three digits. Other replies stay as they are.
pub(crate) fn id_to_number(reply: &mut Value) {
    if let Value::BulkString(id) = reply
        && let Some((ms, number)) = str::from_utf8(id).ok().and_then(|id| id.split_once('-'))
        && let (Ok(ms), Ok(number)) = (ms.parse::<i64>(), number.parse::<i64>())
    {
        *reply = match number {
            0..1_000 => Value::Int(ms.saturating_mul(1_000).saturating_add(number)),
            _ => Value::Nil,
        };
    }
}

/// The text of a reply, if it is one.
pub(crate) fn text(reply: &Value) -> Option<String> {
    match reply {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => Some(text.clone()),
        _ => None,
    }
}

/// The failure for a reply in an unknown format. Nothing is known about the lock then.
pub(crate) fn unexpected(reply: &Value) -> BackendError {
    BackendError::new(
        BackendErrorKind::Permanent,
        Applied::Unknown,
        format!("the server sent an unexpected reply to a script: {reply:?}"),
    )
}
