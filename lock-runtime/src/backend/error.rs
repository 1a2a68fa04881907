//! The error of a backend operation: whether a retry can succeed, and whether the server has applied it.

use std::error::Error;

use crate::error::LockError;
use crate::key::Key;

pub(crate) type BackendResult<T> = Result<T, BackendError>;

/// An operation without a usable reply.
#[derive(Debug)]
pub(crate) struct BackendError {
    pub(crate) kind: BackendErrorKind,
    pub(crate) applied: Applied,
    /// The end of the error's text: what happened, and what to do.
    pub(crate) reason: String,
    pub(crate) source: Option<Box<dyn Error + Send + Sync>>,
}

impl BackendError {
    /// Nothing was applied, and another attempt may succeed.
    pub(crate) fn transient(reason: impl Into<String>) -> Self {
        Self::new(BackendErrorKind::Transient, Applied::No, reason)
    }

    /// The lock is taken by a claim under which no body runs, so a call with `"skip"` must not take that for a conflict.
    pub(super) fn releasing() -> Self {
        let reason = "an earlier request of this process has locked the key, and its release has no reply yet";
        Self::new(BackendErrorKind::Releasing, Applied::No, reason)
    }

    /// The server may have applied the request, and a retry may succeed.
    pub(crate) fn unknown(reason: impl Into<String>) -> Self {
        Self::new(BackendErrorKind::Transient, Applied::Unknown, reason)
    }

    /// Nothing was applied, and nothing will be until somebody changes the settings.
    pub(crate) fn permanent(reason: impl Into<String>) -> Self {
        Self::new(BackendErrorKind::Permanent, Applied::No, reason)
    }

    pub(crate) fn new(kind: BackendErrorKind, applied: Applied, reason: impl Into<String>) -> Self {
        Self {
            kind,
            applied,
            reason: reason.into(),
            source: None,
        }
    }

    /// The same failure for another caller. A source cannot be cloned.
    pub(crate) fn without_source(&self) -> Self {
        Self::new(self.kind, self.applied, self.reason.clone())
    }

    /// The failure of a later step: an earlier one has changed something.
    pub(crate) fn in_later_step(mut self) -> Self {
        self.applied = Applied::Unknown;
        self
    }

    /// The same as the error of a call for the lock `key`.
    pub(crate) fn into_lock_error(self, key: &Key) -> LockError {
        match self.kind {
            BackendErrorKind::WrongType => LockError::WrongType { key: key.clone() },
            _ => LockError::backend(Some(key.clone()), self.reason, self.source),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackendErrorKind {
    /// The backend cannot be reached, or refuses at present. Another attempt may succeed.
    Transient,
    /// A claim that this manager has given up still has the lock. Its release is on its way, so another attempt may succeed.
    Releasing,
    /// The servers' votes were split between several claims. Another attempt may succeed.
    Split,
    /// Too few replicas confirmed the lease in time, and it was released. Another attempt may succeed; it takes as
    /// long.
    Unconfirmed,
    /// The backend refuses until somebody changes its settings or ours: a wrong password, a missing permission.
    Permanent,
    /// The key holds a value of another Redis type.
    WrongType,
}

impl BackendErrorKind {
    /// Returns true if another attempt would fail, too.
    pub(crate) const fn is_final(self) -> bool {
        matches!(self, Self::Permanent | Self::WrongType)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Applied {
    No,
    /// The request was not sent, because there was no connection in time, or no room on it. There may be soon.
    NotSent,
    Unknown,
}

pub(crate) fn runtime_ended() -> BackendError {
    BackendError::permanent("the manager has ended")
}

pub(crate) fn invalid(part: &'static str, reason: impl Into<String>) -> LockError {
    LockError::InvalidUrl {
        part,
        reason: reason.into(),
    }
}
