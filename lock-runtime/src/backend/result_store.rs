//! The trait for backends that cache the results of calls with the `once` option.

use std::time::Duration;

use super::{AfterRelease, BackendFuture, Claim};
use crate::once::record::NewResult;

pub(crate) trait ResultStore: Send + Sync {
    /// Caches the result of a call, even if the claim no longer holds the lock, and releases the
    /// lock if `release` is `Some`. The first result wins: returns false if a different one is
    /// cached already.
    ///
    /// `ttl` is the lease's ttl, as for [`Backend::release`](super::Backend::release). The result's
    /// own lifetime is `result.ttl`.
    fn store<'a>(
        &'a self,
        claim: &'a Claim,
        result: &'a NewResult,
        release: Option<AfterRelease>,
        ttl: Duration,
        timeout: Duration,
    ) -> BackendFuture<'a, bool>;

    /// Returns the cached result for the lock `name`. Only the CLI needs this method, because an
    /// acquire returns the result.
    #[cfg(feature = "__admin")]
    fn load<'a>(&'a self, _name: &'a str, _timeout: Duration) -> BackendFuture<'a, Option<String>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Returns the time until the cached result for the lock `name` expires, or `None` if there is
    /// no result. Only the CLI needs this method, so the in-memory backend keeps the default.
    #[cfg(feature = "__admin")]
    fn remaining<'a>(&'a self, _name: &'a str, _timeout: Duration) -> BackendFuture<'a, Option<Duration>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Deletes the cached result for the lock `name`. Returns true if there was one.
    fn forget<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, bool>;
}
