//! The error of a backend operation. It says whether a retry can succeed, and whether the server
//! has applied the operation.

use std::error::Error;
use std::time::Duration;

use crate::background::backoff::JitteredBackoff;
use crate::background::retry::retry;
use crate::background::runtime::Deadline;
use crate::error::LockError;
use crate::key::Key;
use crate::store::OptionalMethod;

/// An attempt that begins this close to its deadline may have too little time for a reply.
const LAST_ATTEMPTS: Duration = Duration::from_millis(1_500);

pub(crate) type BackendResult<T> = Result<T, BackendError>;

#[derive(Debug)]
pub(crate) struct BackendError {
    pub(crate) kind: BackendErrorKind,
    pub(crate) applied: Applied,
    /// What happened, and what the user can do. This text becomes the end of the [`LockError`]
    /// message.
    pub(crate) reason: String,
    pub(crate) source: Option<Box<dyn Error + Send + Sync>>,
}

impl BackendError {
    /// Nothing was applied, and another attempt may succeed.
    pub(crate) fn transient(reason: impl Into<String>) -> Self {
        Self::new(BackendErrorKind::Transient, Applied::No, reason)
    }

    pub(super) fn overloaded() -> Self {
        let reason = "the request was not sent, because the connection is overloaded; limit the number of concurrent calls, or give the server more capacity";
        Self::new(BackendErrorKind::Overloaded, Applied::NotSent, reason)
    }

    /// The server may have applied the request, and a retry may succeed.
    pub(crate) fn unknown(reason: impl Into<String>) -> Self {
        Self::new(BackendErrorKind::Transient, Applied::Unknown, reason)
    }

    /// Nothing was applied, and retries will fail until the configuration changes.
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

    /// Clones the error without its `source` field, which is not `Clone`.
    pub(crate) fn without_source(&self) -> Self {
        Self::new(self.kind, self.applied, self.reason.clone())
    }

    /// Marks the outcome as unknown. Use it when a later request of a multi-request operation
    /// fails, because the earlier requests may already have changed the lock.
    pub(crate) fn in_later_step(mut self) -> Self {
        self.applied = Applied::Unknown;
        self
    }

    pub(crate) fn into_lock_error(self, key: &Key) -> LockError {
        self.into_lock_error_for(Some(key.clone()))
    }

    pub(crate) fn into_lock_error_for(self, key: Option<Key>) -> LockError {
        match (self.kind, key) {
            (BackendErrorKind::WrongType, Some(key)) => LockError::WrongType { key },
            (BackendErrorKind::Unsupported(method), key) => {
                let (option, backends) = method.feature_and_stores();
                LockError::unsupported(key.as_ref(), option, backends)
            }
            (_, key) => LockError::backend(key, self.reason, self.source),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackendErrorKind {
    /// The backend is unreachable or temporarily rejects requests. A retry may succeed.
    Transient,
    /// A Redlock vote was not requested, because its claim had been released.
    Withdrawn,
    /// The connection has too many acquires in flight. A retry adds to the load.
    Overloaded,
    /// No claim has a majority of the Redlock servers that replied. A retry may succeed.
    Split,
    /// Too few replicas confirmed the lease in time, so it was released. A retry may succeed, but
    /// may have to wait for the replicas again.
    Unconfirmed,
    /// A configuration problem on either side, such as a wrong password or a missing permission.
    Permanent,
    /// The lock's Redis key holds another data type, such as a list.
    WrongType,
    /// A `LockStore` lacks the optional method for this operation.
    Unsupported(OptionalMethod),
}

impl BackendErrorKind {
    /// Returns true if a retry would also fail.
    pub(crate) const fn is_final(self) -> bool {
        matches!(self, Self::Permanent | Self::WrongType | Self::Unsupported(_))
    }

    /// Returns true if the backend is unreachable, or refuses requests for now.
    pub(crate) const fn is_outage(self) -> bool {
        matches!(self, Self::Transient | Self::Unconfirmed)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Applied {
    No,
    /// The request timed out while waiting for a connection with spare capacity.
    NotSent,
    Unknown,
}

/// Adds `error` to a message of the form "problem; advice", before the advice.
///
/// An OS error is written as ` (error)`, which [`LockError::backend`] removes again, so it appears
/// only as the source of the `LockError`.
pub(crate) fn with_cause(message: &str, error: &(dyn Error + 'static)) -> String {
    let (problem, advice) = message.split_at(message.find("; ").unwrap_or(message.len()));
    match error.downcast_ref().and_then(std::io::Error::raw_os_error) {
        Some(_) => format!("{problem} ({error}){advice}"),
        None => format!("{problem} (cause: {error}){advice}"),
    }
}

/// Retries `operation` after transient errors, with backoff, until `deadline`.
pub(crate) fn retry_transient<T, F: Future<Output = BackendResult<T>>>(
    deadline: &Deadline,
    operation: impl Fn() -> F,
) -> impl Future<Output = BackendResult<T>> {
    retry_transient_if(deadline, |_| true, operation)
}

/// Like [`retry_transient`], but gives up after an error that `may_repeat` rejects.
pub(crate) async fn retry_transient_if<T, F: Future<Output = BackendResult<T>>>(
    deadline: &Deadline,
    may_repeat: impl Fn(&BackendError) -> bool,
    operation: impl Fn() -> F,
) -> BackendResult<T> {
    let mut backoff = JitteredBackoff::new(Duration::from_millis(10), Duration::from_millis(500));
    let mut late_reason = None;
    let policy = |error: &BackendError| {
        if (Duration::from_nanos(1)..LAST_ATTEMPTS).contains(&deadline.left()) {
            late_reason = Some(error.reason.clone());
        }
        if error.kind == BackendErrorKind::Transient && may_repeat(error) {
            Some(backoff.next())
        } else {
            None
        }
    };
    retry(deadline, policy, operation).await.map_err(|mut error| {
        // The last attempt may have timed out only because it began so late. Report why the attempt
        // before it failed.
        if let Some(reason) = late_reason
            && deadline.left().is_zero()
        {
            error.reason = reason;
        }
        error
    })
}

pub(crate) fn runtime_ended() -> BackendError {
    BackendError::permanent("the lock manager's background runtime has stopped; create a new `LockManager`")
}

pub(crate) fn invalid(part: &'static str, reason: impl Into<String>) -> LockError {
    LockError::InvalidUrl {
        part,
        reason: reason.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::background::runtime::BackgroundRuntime;

    #[tokio::test(start_paused = true)]
    async fn late_retry_timeout_reports_previous_error() {
        let runtime = Arc::new(BackgroundRuntime::on_caller_runtime(tokio::runtime::Handle::current()));
        // If an attempt is refused after 3 s, its retry has only 1 s left, so the timeout is not
        // reported. If it is refused after 2 s, the retry has enough time.
        for (refused_after, reason) in [(3, "read-only"), (2, "no reply")] {
            let deadline = Deadline::after(&runtime, Duration::from_secs(4));
            let attempt = || async {
                let refused = deadline.limit(tokio::time::sleep(Duration::from_secs(refused_after)));
                refused.await.map_err(|_| BackendError::unknown("no reply"))?;
                Err::<(), _>(BackendError::transient("read-only"))
            };
            let error = retry_transient(&deadline, attempt).await.unwrap_err();
            assert_eq!((&*error.reason, error.applied), (reason, Applied::Unknown));
        }
    }
}
