//! `Tie`: lets a PostgreSQL transaction commit only if nobody has taken its lease over.

use crate::backend::Capability;
use crate::backend::postgres::json;
use crate::error::LockError;
use crate::key::Key;
use crate::lease::Lease;
use crate::lease::reentrancy::current;

/// The two values of the statement that ties your transaction to a lease.
///
/// Run [`Tie::SQL`] inside the transaction, right before the commit. If another holder has come since the lease began, the
/// statement fails, and the transaction cannot commit. Otherwise no other holder can come until the transaction has ended.
/// [`guide::transactions`](crate::guide::transactions) has the code for sqlx, tokio-postgres and diesel-async.
#[derive(Debug, Clone)]
#[must_use = "a tie does nothing before `Tie::SQL` runs in the transaction"]
pub struct Tie {
    locks: String,
    fence: i64,
}

impl Tie {
    /// The statement. `$1` is [`locks`](Self::locks) (`text`), and `$2` is [`fence`](Self::fence) (`bigint`).
    pub const SQL: &str = "SELECT distributed_lock.tie($1, $2)";

    /// The SQLSTATE with which the statement fails if the lease is lost. Under `REPEATABLE READ` and `SERIALIZABLE` it can also
    /// fail with `40001`.
    pub const LOST: &str = "DL001";

    /// Returns the tie for the lease of the surrounding body: [`current`], and then [`Lease::tie`].
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] outside of a locked body, and the errors of [`Lease::tie`].
    pub fn current() -> Result<Self, LockError> {
        let outside = || {
            LockError::InvalidOption {
            key: None,
            option: "tie",
            reason: "no locked body surrounds this code; call `Tie::current()` in the annotated function and not in a spawned task, or use `guard.lease().tie()`".to_owned(),
        }
        };
        current().ok_or_else(outside)?.tie()
    }

    /// The value for `$1`. It names all locks of the lease.
    #[must_use]
    pub fn locks(&self) -> &str {
        &self.locks
    }

    /// The value for `$2`: the [fence](Lease::fence) of the lease.
    #[must_use]
    pub fn fence(&self) -> i64 {
        self.fence
    }
}

impl Lease {
    /// Returns the values that tie a PostgreSQL transaction to this lease. It sends nothing: the server decides whether the lease
    /// is lost when you run [`Tie::SQL`].
    ///
    /// # Errors
    ///
    /// [`LockError::Unsupported`] if the URL of the manager is not `postgres://`.
    pub fn tie(&self) -> Result<Tie, LockError> {
        self.inner().shared.require(Capability::Transactions, self.key())?;
        Ok(Tie {
            locks: json::encode(self.keys().iter().map(Key::name).collect()),
            fence: self.fence().get().cast_signed(),
        })
    }
}
