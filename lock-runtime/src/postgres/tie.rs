//! `Tie`: lets a PostgreSQL transaction commit only if no other holder has taken over the lock.

use std::fmt;

use serde::Serialize;

use crate::backend::postgres::json;
use crate::backend::postgres::lock_requests::StoreResult;
use crate::encoding::encode;
use crate::error::LockError;
use crate::key::Key;
use crate::lease::Lease;
use crate::lease::reentrancy::current;

/// Lets your PostgreSQL transaction commit only if no other holder has taken over the lock. A `Tie`
/// holds the two parameters for the statement [`Tie::SQL`].
///
/// Run [`Tie::SQL`] as the first statement of the transaction. If another holder has taken over the
/// lock, the statement fails and the transaction cannot commit. Otherwise nobody can take over the
/// lock until the transaction ends. [`guide::transactions`](crate::guide::transactions) has the
/// code for sqlx, tokio-postgres and diesel-async.
#[derive(Clone)]
#[must_use = "a tie has no effect until you run `Tie::SQL` in the transaction"]
pub struct Tie {
    locks: String,
    lease: Lease,
}

impl Tie {
    /// The statement that ties a transaction to the lease. Bind [`locks`](Self::locks) to `$1`
    /// (`text`), and [`fence`](Self::fence) to `$2` (`bigint`).
    pub const SQL: &str = "SELECT distributed_lock.tie($1, $2)";

    /// The SQLSTATE with which [`Tie::SQL`] fails if the lease is lost. Under `REPEATABLE READ` and
    /// `SERIALIZABLE`, the statement can also fail with `40001` (serialization failure).
    pub const LOST: &str = "DL001";

    /// Returns the tie for the lease of the enclosing locked body. Shorthand for [`current`]
    /// followed by [`Lease::tie`].
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] outside of a locked body, and the errors of [`Lease::tie`].
    pub fn current() -> Result<Self, LockError> {
        let outside = || {
            LockError::invalid_option(
                None,
                "tie",
                "`Tie::current()` was called outside of a locked body; call it in the annotated function itself, not in a spawned task. If `keys` is empty, nothing is locked, so return before the tie. With a `LockGuard`, use `guard.lease().tie()`",
            )
        };
        current().ok_or_else(outside)?.tie()
    }

    /// Returns the value for `$1` in [`Tie::SQL`]. It contains the names of the lease's locks, and
    /// any value passed to [`with_result`](Self::with_result).
    #[must_use]
    pub fn locks(&self) -> &str {
        &self.locks
    }

    /// Returns the value for `$2` in [`Tie::SQL`]: the [fencing token](Lease::fence) of the lease.
    #[must_use]
    pub fn fence(&self) -> i64 {
        self.lease.fence().into()
    }

    /// Returns a tie that also caches `value` as the result of a function with the option `once`.
    /// Run [`Tie::SQL`] with the returned tie right before the commit. Your changes and the cached
    /// result are then committed atomically, even if the process is killed.
    ///
    /// `value` is the `T` that the function returns in `Ok`. Once the transaction has committed,
    /// later calls get `value`, whatever the body returns afterwards. The statement fails if this
    /// call has already cached a different value.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] if the call does not use `once`, or if `value` cannot be
    /// deserialized as the function's `T`.
    pub fn with_result<T: Serialize + ?Sized>(&self, value: &T) -> Result<Self, LockError> {
        let invalid = |reason| LockError::invalid_option(Some(self.lease.key()), "with_result", reason);
        let Some(pending) = self.lease.inner().result.get() else {
            return Err(invalid(
                "the function that holds this lock has no `once` option, so it has no result to cache; add `once`, or, if an outer function has `once`, use that function's `Tie`"
                    .to_owned(),
            ));
        };
        let value = encode(value, pending.spec.read_back).map_err(|error| {
            invalid(format!(
                "the function returns `Result<T, _>`, but this value cannot be read as its type `T` ({error}); pass the value that the function returns in `Ok`"
            ))
        })?;
        let (result, result_ms) = (&*pending.spec.record(Ok(&value)), json::millis(pending.spec.ttl));
        Ok(Self::new(&self.lease, Some(StoreResult { result, result_ms })))
    }

    fn new(lease: &Lease, result: Option<StoreResult<'_>>) -> Self {
        #[derive(serde_derive::Serialize)]
        struct Locks<'a> {
            names: Vec<&'a str>,
            #[serde(flatten)]
            result: Option<StoreResult<'a>>,
        }
        let names = lease.keys().iter().map(Key::name).collect();
        Self {
            locks: json::encode(&Locks { names, result }),
            lease: lease.clone(),
        }
    }
}

// `Debug` is not derived, because a tie may contain a result with secret data.
impl fmt::Debug for Tie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tie")
            .field("lease", &self.lease)
            .finish_non_exhaustive()
    }
}

impl Lease {
    /// Returns the parameters that tie a PostgreSQL transaction to this lease. No request is sent:
    /// the server checks the lease when you run [`Tie::SQL`].
    ///
    /// # Errors
    ///
    /// [`LockError::Unsupported`] if the URL of the manager is not `postgres://`.
    pub fn tie(&self) -> Result<Tie, LockError> {
        self.inner().context.capabilities.require_transactions(self.key())?;
        Ok(Tie::new(self, None))
    }
}
