//! `LockError`: all errors of this library. `LostReason`: why a lease was lost.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use crate::holder::{Holder, StoredLock, whole_millis};
use crate::key::{Key, Keys};

/// The errors of annotated functions, requests, guards and managers.
///
/// The text names the lock and says what to do. Prefer the predicates, such as [`is_conflict`](Self::is_conflict), to a
/// `match` on the variants: a new version may add variants.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Somebody else holds the lock. The body did not run. Try again later, or wait longer.
    #[error(
        "lock `{key}` is held by {} (waited {:?}); try again later, or wait longer with `on_conflict = \"retry\"` and `wait`",
        held_by(.holder.as_deref()),
        whole_millis(*.waited)
    )]
    #[non_exhaustive]
    Conflict {
        /// The requested lock. Of several: the one that was taken.
        key: Key,
        /// How long the call waited.
        waited: Duration,
        /// The holder at the last attempt, if the backend named it.
        holder: Option<Box<Holder>>,
    },
    /// The backend did not reply, or refused the request: it is out of memory, read-only or still loading, or the user lacks
    /// a permission. If a call returns this, its body did not run.
    #[error("lock backend unavailable{}: {reason}", for_key(.key.as_ref()))]
    #[non_exhaustive]
    Unavailable {
        /// The requested lock, if the error is about one.
        key: Option<Key>,
        /// The cause, and what to check.
        reason: String,
        /// The error of the client library, if there is one.
        source: Option<Box<dyn Error + Send + Sync>>,
    },
    /// The lease was lost before the body ended. The body was dropped; if it ended after the loss, its result was dropped.
    /// Check what it wrote last.
    #[error(
        "the lease on lock `{key}` was lost ({reason}); the body may have written after that: check its last writes, and protect them with the fence"
    )]
    #[non_exhaustive]
    Lost {
        /// The lock that was lost.
        key: Key,
        /// Why it was lost.
        reason: LostReason,
    },
    /// The surrounding body holds this lock already, so the call would wait for itself. Share the lease with `reentrant`, or
    /// use another key.
    #[error(
        "lock `{key}` is already held by the surrounding body, so this call would wait for itself; {}",
        after_reentry(*.wants_more)
    )]
    #[non_exhaustive]
    Reentered {
        /// The requested lock.
        key: Key,
        /// The call wants more than the surrounding body holds: further locks, or a lock for itself that the body shares with
        /// others.
        wants_more: bool,
    },
    /// The call names no manager, and none is installed. Call [`install`](crate::LockManager::install) when the program
    /// starts.
    #[error(
        "no lock manager{}: call `LockManager::connect(url).await?.install()?` when the program starts, or write `manager = …` in the attribute",
        for_key(.key.as_ref())
    )]
    #[non_exhaustive]
    NoManager {
        /// The requested lock.
        key: Option<Key>,
    },
    /// [`install`](crate::LockManager::install) was called a second time in this process.
    #[error(
        "a lock manager is already installed in this process; call `install` only once, and name other managers with `manager = …`"
    )]
    AlreadyInstalled,
    /// The key is empty, too long, or reserved for this library.
    #[error("invalid lock key `{key}`: {reason}")]
    #[non_exhaustive]
    InvalidKey {
        /// The key, cut to 80 characters.
        key: Key,
        /// The mistake, and what to write instead.
        reason: String,
    },
    /// The URL of the backend is wrong.
    #[error("invalid lock URL: {part}: {reason}")]
    #[non_exhaustive]
    InvalidUrl {
        /// The part of the URL that is wrong: scheme, host, port, user, password, database, path, …
        part: &'static str,
        /// The mistake, and what to write instead. It never contains the password.
        reason: String,
    },
    /// The value of an option is out of its bounds, or the option does not fit the others.
    #[error("invalid lock option `{option}`{}: {reason}", for_key(.key.as_ref()))]
    #[non_exhaustive]
    InvalidOption {
        /// The requested lock, if the error is about one.
        key: Option<Key>,
        /// The name of the option.
        option: &'static str,
        /// The mistake, and what to write instead.
        reason: String,
    },
    /// The backend has a value of another type under this key, so it is not a lock. The value was not changed.
    #[error(
        "the backend holds a value of another type under the key of lock `{key}`, and it was not changed; use another key or another namespace"
    )]
    #[non_exhaustive]
    WrongType {
        /// The requested lock.
        key: Key,
    },
    /// The call was not stored, because the queue is full. The body did not run.
    #[cfg(feature = "queue")]
    #[error(
        "the call for lock `{key}` was not stored, because the queue is full: {stored} calls are stored already; check that workers run, or allow more calls with `LockManagerBuilder::max_queued_calls`"
    )]
    #[non_exhaustive]
    QueueFull {
        /// The requested lock.
        key: Key,
        /// The number of stored calls.
        stored: u64,
    },
    /// The call was not stored, because its arguments are too large. The body did not run.
    #[cfg(feature = "queue")]
    #[error(
        "the call for lock `{key}` was not stored: it has {bytes} bytes as JSON, and at most {limit} are allowed; pass an identifier in place of large data, or allow more bytes with `LockManagerBuilder::max_call_size`"
    )]
    #[non_exhaustive]
    CallTooLarge {
        /// The requested lock.
        key: Key,
        /// The size of this call, in bytes of JSON.
        bytes: usize,
        /// The largest size that is allowed, in bytes.
        limit: usize,
    },
    /// The call was not stored, because an argument would not come back equal. The body did not run.
    #[cfg(feature = "queue")]
    #[error("the call for lock `{key}` was not stored: its argument `{argument}` cannot be serialized and read again")]
    #[non_exhaustive]
    Unstorable {
        /// The requested lock.
        key: Key,
        /// The name of the parameter.
        argument: &'static str,
        /// The error of its `Serialize` or `Deserialize` implementation.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The backend does not have this option. No request was sent, and a retry cannot succeed.
    #[error("the lock backend does not support {option}{}; use {backends}", for_key(.key.as_ref()))]
    #[non_exhaustive]
    Unsupported {
        /// The requested lock, if the error is about one.
        key: Option<Key>,
        /// The option, as the text names it.
        option: &'static str,
        /// The URL schemes of the backends that have it.
        backends: &'static str,
    },
    /// The remembered result for this key belongs to another annotated function, or to a call with another `fingerprint`. The
    /// body did not run.
    #[cfg(feature = "once")]
    #[error("the remembered result of lock `{key}` does not answer this call: {reason}")]
    #[non_exhaustive]
    ResultMismatch {
        /// The requested lock.
        key: Key,
        /// What differs, and what to do.
        reason: String,
    },
    /// An earlier call has succeeded, but its result cannot be read: it has another type, or could not be serialized. The body
    /// did not run.
    #[cfg(feature = "once")]
    #[error(
        "the remembered result of lock `{key}` cannot be read as the type that this function returns; if the body may run again, remove it with `manager.forget(key)` or `distributed-lock forget {key}`, or use another key"
    )]
    #[non_exhaustive]
    UnreadableResult {
        /// The requested lock.
        key: Key,
        /// The error of `Deserialize`.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The settings of a worker are wrong.
    #[cfg(feature = "queue")]
    #[error("invalid worker: {reason}")]
    #[non_exhaustive]
    InvalidWorker {
        /// The mistake, and what to write instead.
        reason: String,
    },
    /// The manager was shut down, or its shutdown has begun. During a shutdown, running bodies can still acquire further
    /// locks.
    #[error("the lock manager is shut down, so it refused the call{}; when the program stops, call `shutdown` after everything that uses locks has ended", for_key(.key.as_ref()))]
    #[non_exhaustive]
    ShutDown {
        /// The requested lock, if the error is about one.
        key: Option<Key>,
    },
}

fn after_reentry(wants_more: bool) -> &'static str {
    if wants_more {
        "it wants more than that body holds: lock all keys in the surrounding function, without `shared` and `permits`, and write `reentrant` on this one"
    } else {
        "write `reentrant` to share the lease, or use another key; if no function calls itself here, another attribute (`#[cached]` and `#[server]` do this) has copied the function together with `#[distributed_lock]`: write `#[distributed_lock]` above that attribute"
    }
}

impl LockError {
    /// Creates a [`Conflict`](Self::Conflict) without a holder, for tests of your error handling.
    #[must_use]
    pub fn conflict(key: impl Into<Key>) -> Self {
        Self::held_by(&key.into().into(), Duration::ZERO, None)
    }

    /// Creates a [`Lost`](Self::Lost), for tests of your error handling.
    #[must_use]
    pub fn lost(key: impl Into<Key>, reason: LostReason) -> Self {
        let key = key.into();
        Self::Lost { key, reason }
    }

    /// Creates an [`Unavailable`](Self::Unavailable) without a key, for tests of your error handling.
    #[must_use]
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::backend(None, reason, None)
    }

    /// Creates an [`Unavailable`](Self::Unavailable). Log lines need the source's text in `reason`, but a report that prints the chain of sources would show it twice.
    pub(crate) fn backend(
        key: Option<Key>,
        reason: impl Into<String>,
        source: Option<Box<dyn Error + Send + Sync>>,
    ) -> Self {
        let mut reason = reason.into();
        if let Some(source) = &source {
            reason = reason
                .replace(&format!(" ({source})"), "")
                .replace(&format!(": {source}"), "");
        }
        Self::Unavailable { key, reason, source }
    }

    pub(crate) fn invalid_option(key: Option<&Key>, option: &'static str, reason: impl Into<String>) -> Self {
        let (key, reason) = (key.cloned(), reason.into());
        Self::InvalidOption { key, option, reason }
    }

    /// Returns true if somebody else holds the lock. A later call may succeed.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Conflict { .. })
    }

    /// Returns true if the backend does not reply or refuses requests, or if the manager is shut down.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::ShutDown { .. })
    }

    /// Returns true if the lease was lost before the body ended.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::Lost { .. })
    }

    /// Returns true if the surrounding body holds this lock already.
    #[must_use]
    pub fn is_reentered(&self) -> bool {
        matches!(self, Self::Reentered { .. })
    }

    /// The holder of the lock when the call gave up: its owner label, and how long its lease still lives without a renewal.
    /// `None` if the error is no [conflict](Self::is_conflict), or the backend did not name the holder.
    #[must_use]
    pub fn holder(&self) -> Option<&Holder> {
        match self {
            Self::Conflict { holder, .. } => holder.as_deref(),
            _ => None,
        }
    }

    /// The error names the one of `keys` that `holder` has.
    pub(crate) fn held_by(keys: &Keys, waited: Duration, holder: Option<StoredLock>) -> Self {
        let key = holder
            .as_ref()
            .and_then(|holder| keys.all().get(holder.key_index))
            .unwrap_or(keys.first())
            .clone();
        let holder = holder.map(|stored| Box::new(Holder::of_conflict(key.clone(), stored)));
        Self::Conflict { key, waited, holder }
    }

    /// Why the lease was lost; `None` for all other errors.
    #[must_use]
    pub fn lost_reason(&self) -> Option<LostReason> {
        match self {
            Self::Lost { reason, .. } => Some(*reason),
            _ => None,
        }
    }

    /// The lock that the error is about, if it is about one.
    #[must_use]
    pub fn key(&self) -> Option<&Key> {
        match self {
            Self::Conflict { key, .. }
            | Self::Lost { key, .. }
            | Self::Reentered { key, .. }
            | Self::InvalidKey { key, .. }
            | Self::WrongType { key } => Some(key),
            Self::Unavailable { key, .. }
            | Self::NoManager { key }
            | Self::InvalidOption { key, .. }
            | Self::Unsupported { key, .. }
            | Self::ShutDown { key } => key.as_ref(),
            #[cfg(feature = "queue")]
            Self::QueueFull { key, .. } | Self::CallTooLarge { key, .. } | Self::Unstorable { key, .. } => Some(key),
            #[cfg(feature = "once")]
            Self::ResultMismatch { key, .. } | Self::UnreadableResult { key, .. } => Some(key),
            #[cfg(feature = "queue")]
            Self::InvalidWorker { .. } => None,
            Self::AlreadyInstalled | Self::InvalidUrl { .. } => None,
        }
    }
}

fn held_by(holder: Option<&Holder>) -> String {
    holder.map_or_else(|| "somebody else".to_owned(), Holder::describe)
}

/// " for lock `…`", or an empty text if the error is about no lock.
fn for_key(key: Option<&Key>) -> impl fmt::Display {
    key.map_or_else(String::new, |key| format!(" for lock `{key}`"))
}

/// Why a lease was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LostReason {
    /// No renewal was confirmed before the deadline: the backend did not reply in time, or the machine slept.
    Expired,
    /// Somebody else holds the lock now.
    Taken,
    /// The key is gone: an operator deleted it, the server evicted it, or the server lost it in a restart or a failover.
    Missing,
    /// `max_hold` is over.
    MaxHold,
    /// The manager was shut down, and the grace for its running bodies is over.
    Shutdown,
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Expired => "it expired before a renewal was confirmed",
            Self::Taken => "somebody else holds it now",
            Self::Missing => "its key is gone",
            Self::MaxHold => "`max_hold` is over",
            Self::Shutdown => "the manager was shut down",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_stays_small_because_every_call_returns_one() {
        assert!(size_of::<LockError>() <= 80, "{}", size_of::<LockError>());
    }
}
