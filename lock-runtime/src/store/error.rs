//! `StoreError`: a failed request to a [`LockStore`](super::LockStore).

use std::error::Error;
use std::fmt;

/// A failed request to a [`LockStore`](super::LockStore). The caller of the locked function gets
/// its message in a [`LockError::Unavailable`](crate::LockError::Unavailable).
///
/// ```
/// use lock_runtime::store::StoreError;
///
/// let timeout = std::io::Error::from(std::io::ErrorKind::TimedOut);
/// assert!(!StoreError::new(timeout).is_permanent());
/// assert!(StoreError::permanent("the table `locks` is missing; run the migrations").is_permanent());
/// ```
#[derive(Debug)]
pub struct StoreError {
    kind: Kind,
    inner: Box<dyn Error + Send + Sync>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Transient,
    Permanent,
    Unsupported(OptionalMethod),
}

/// The optional methods of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OptionalMethod {
    Inspect,
    Released,
    /// `get` and `compare_and_set`.
    Values,
    Now,
    List,
}

impl OptionalMethod {
    /// Returns the feature that needs this method, and the stores that have it.
    pub(crate) const fn feature_and_stores(self) -> (&'static str, &'static str) {
        match self {
            Self::Inspect => (
                "`inspect` and `force_release`",
                "a `LockStore` that implements `inspect`",
            ),
            Self::Released => ("notifications", "a `LockStore` that implements `released`"),
            Self::Values => (
                "`once`, `forget`, `every` or `cron`",
                "Redis, PostgreSQL, or a `LockStore` that implements `get` and `compare_and_set`",
            ),
            Self::Now => ("a common clock", "a `LockStore` that implements `now`"),
            Self::List => ("`holders`", "a `LockStore` that implements `list`"),
        }
    }
}

impl StoreError {
    /// Wraps an error or a message. The manager assumes that the request may have taken effect, and
    /// that a retry may succeed. If in doubt, use this constructor.
    ///
    /// It counts as an outage, so bodies with `on_unavailable = "run"` then run without their
    /// locks. For a mistake in the setup, use [`permanent`](Self::permanent).
    pub fn new(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self {
            kind: Kind::Transient,
            inner: error.into(),
        }
    }

    /// Wraps an error after which **nothing has changed** in the store, and which only an operator
    /// can fix, such as a missing permission. The call fails at once, without retries.
    pub fn permanent(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self {
            kind: Kind::Permanent,
            inner: error.into(),
        }
    }

    /// The result of an optional method that the store does not implement.
    pub(crate) fn unsupported(method: OptionalMethod) -> Self {
        Self {
            kind: Kind::Unsupported(method),
            inner: "the store does not implement this method".into(),
        }
    }

    /// Returns true if a retry cannot succeed.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        self.kind != Kind::Transient
    }

    pub(crate) fn missing_method(&self) -> Option<OptionalMethod> {
        match self.kind {
            Kind::Unsupported(method) => Some(method),
            Kind::Transient | Kind::Permanent => None,
        }
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl Error for StoreError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.inner.source()
    }
}
