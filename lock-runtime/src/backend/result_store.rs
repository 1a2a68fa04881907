//! The trait for backends that store the results of `once`.

use std::time::Duration;

use super::{AfterRelease, BackendFuture, Claim};
use crate::cached_result::NewResult;

pub(crate) trait ResultStore: Send + Sync {
    /// Stores the result of a call. With `release`, also releases its lock, in one step or in this order. Returns false, and changes
    /// nothing, if the claim does not hold the lock and no earlier request has stored the result. `ttl` is that of the lease.
    fn store<'a>(
        &'a self,
        claim: &'a Claim,
        result: &'a NewResult,
        release: Option<AfterRelease>,
        ttl: Duration,
        timeout: Duration,
    ) -> BackendFuture<'a, bool>;

    /// Returns the stored result of the lock `name`.
    fn load<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<String>>;

    /// As [`load`](Self::load), for a call whose acquire has a reply. Under overload, it goes before the requests of new calls.
    fn load_after_acquire<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<String>> {
        self.load(name, timeout)
    }

    /// Deletes the stored result of the lock `name`. Returns true if there was one.
    fn forget<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, bool>;
}
