//! The trait for backends that store the results of `once`.

use std::time::Duration;

use super::{AfterRelease, BackendFuture, Claim};
use crate::cached_result::NewResult;

pub(crate) trait ResultStore: Send + Sync {
    /// Caches the result of a call, and releases the lock if `release` is set. Returns true if the
    /// result is cached. Changes nothing if the claim no longer holds the lock. `ttl` is the
    /// lease's ttl.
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

    /// Like [`load`](Self::load), but the request has priority when the backend is overloaded,
    /// because the call has already completed its acquire.
    fn load_after_acquire<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<String>> {
        self.load(name, timeout)
    }

    /// Returns the time until the cached result for the lock `name` expires, or `None` if there is
    /// no result. A store that the CLI cannot connect to need not implement it.
    #[cfg(feature = "cli-core")]
    fn remaining<'a>(&'a self, _name: &'a str, _timeout: Duration) -> BackendFuture<'a, Option<Duration>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Deletes the cached result for the lock `name`. Returns true if there was one.
    fn forget<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, bool>;
}
