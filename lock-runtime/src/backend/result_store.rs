//! The trait for backends that store the results of `once`.

use std::time::Duration;

use super::{AfterRelease, BackendFuture, Claim};
use crate::cached_result::NewResult;

pub(crate) trait ResultStore: Send + Sync {
    /// Caches the result of a call. With `release`, also releases the lock, either atomically or
    /// afterwards. If the claim no longer holds the lock, changes nothing and returns whether an
    /// earlier request cached the result. `ttl` is the lease's ttl.
    fn store<'a>(
        &'a self,
        claim: &'a Claim,
        result: &'a NewResult,
        release: Option<AfterRelease>,
        ttl: Duration,
        timeout: Duration,
    ) -> BackendFuture<'a, bool>;

    /// Returns the cached result for the lock `name`.
    fn load<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<String>>;

    /// Like [`load`](Self::load), for a call whose acquire has completed. Under overload, it has
    /// priority over new calls.
    fn load_after_acquire<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<String>> {
        self.load(name, timeout)
    }

    /// Deletes the cached result for the lock `name`. Returns true if there was one.
    fn forget<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, bool>;
}
