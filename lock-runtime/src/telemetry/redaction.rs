//! Keeps lock keys out of spans and events (`redact_keys`).

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::LockError;
use crate::error::user_text::with_sources;
use crate::key::Key;

/// True once any manager of this process has `redact_keys`.
static IS_WANTED: AtomicBool = AtomicBool::new(false);

pub(crate) fn record_wanted() {
    IS_WANTED.store(true, Ordering::Relaxed);
}

/// Returns whether to redact an event whose manager is unknown.
pub(crate) fn is_wanted() -> bool {
    IS_WANTED.load(Ordering::Relaxed)
}

pub(crate) fn shown(key: &Key, redact: bool) -> ShownKey<'_> {
    ShownKey { key, redact }
}

/// Returns the text of a failed request for `key`. A server or a store may quote the key there.
pub(crate) fn shown_reason(reason: &str, key: Option<&Key>, redact: bool) -> String {
    let Some(key) = key.filter(|key| !key.as_str().is_empty()) else {
        return reason.to_owned();
    };
    // Our own errors have the escaped form already, so one search then finds both.
    let reason = key.escape_in(reason);
    reason.replace(&key.escaped().to_string(), &shown(key, redact).to_string())
}

/// Returns the text of `error` and of its sources.
pub(crate) fn shown_error(error: &LockError, redact: bool) -> String {
    match error {
        // The text names the locks of the surrounding bodies too.
        LockError::Conflict { .. } => unless_redacted(&error.to_string(), redact).to_owned(),
        _ => shown_reason(&with_sources(error), error.key(), redact),
    }
}

/// Returns a text from the application's code, or a placeholder. Such a text may contain any key,
/// such as that of a nested call.
pub(crate) fn unless_redacted(text: &str, redact: bool) -> &str {
    if redact {
        "(hidden, because `redact_keys` is on)"
    } else {
        text
    }
}

pub(crate) struct ShownKey<'a> {
    key: &'a Key,
    redact: bool,
}

impl fmt::Display for ShownKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// The hasher is seeded randomly in each process, so that a key cannot be recovered by
        /// hashing guesses.
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        if self.redact {
            return write!(f, "#{:016x}", HASHER.hash_one(self.key.as_str()));
        }
        self.key.escaped().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_with_control_character_is_escaped_or_hidden_in_reasons() {
        let key = Key::from("alice\n");
        let error = LockError::backend(Some(key.clone()), "no row for alice\n", None);
        assert_eq!(error.to_string().matches(r"alice\n").count(), 2, "{error}");
        assert!(!shown_error(&error, true).contains("alice"));
        assert_eq!(shown_reason("no alice\n", Some(&key), false), r"no alice\n");
        assert!(!shown_reason("no alice\n", Some(&key), true).contains("alice"));
    }
}
