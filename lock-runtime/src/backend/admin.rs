//! What operators can do with a backend: inspect, list and force-release locks.

#[cfg(feature = "__admin")]
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;

#[cfg(feature = "__admin")]
use super::Backend;
use super::{BackendFuture, BackendResult, BoxFuture, Claim};
use crate::holder::HeldLock;

/// The implementations retry transient errors until the timeout.
pub(crate) trait Admin: Send + Sync {
    /// Reads the lock `name`. Returns `None` if it is free.
    fn inspect<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<HeldLock>>;

    /// Lists the locks whose names begin with `prefix`, in pages of varying size. The time to read
    /// a page does not depend on the total number of locks. A lock that is acquired or released
    /// during the listing may be missing.
    fn list(&self, prefix: &str) -> BoxStream<'static, BackendResult<Vec<HeldLock>>>;

    /// Releases the lock, whoever holds it, and notifies the waiters. Returns false if it was free.
    ///
    /// `by` is the operator's name, which [`released_by`](Self::released_by) reports later.
    ///
    /// If `only` is set and that owner token does not hold the lock, does nothing and returns
    /// false.
    fn force_release<'a>(
        &'a self,
        name: &'a str,
        by: &'a str,
        only: Option<&'a str>,
        timeout: Duration,
    ) -> BackendFuture<'a, bool>;

    /// Returns who force-released this claim's lock, or `None` if nobody did or it is unknown.
    fn released_by<'a>(&'a self, claim: &'a Claim) -> BoxFuture<'a, Option<String>>;

    /// Returns a view of all namespaces for the CLI, if the backend supports it.
    #[cfg(feature = "__admin")]
    fn all_namespaces(&self) -> Option<Box<dyn AllNamespaces>> {
        None
    }
}

/// What a scan of the server looks for.
#[cfg(feature = "__admin")]
#[derive(Clone, Copy)]
pub enum Search {
    /// Only the namespaces in use.
    Namespaces,
    /// The namespaces, and the names of locks.
    Everything,
    /// The names of the locks of periodic jobs, and at least their namespaces.
    Schedules,
}

/// One page of a scan.
#[cfg(feature = "__admin")]
pub struct SearchPage {
    /// The namespaces that this page shows to be in use.
    pub namespaces: Vec<String>,
    /// The names of locks that may be held.
    pub names: Vec<String>,
}

/// Access to a backend's locks across namespaces.
#[cfg(feature = "__admin")]
pub(crate) trait AllNamespaces: Send + Sync {
    fn search(&self, wanted: Search) -> BoxStream<'static, BackendResult<SearchPage>>;

    /// Reads the named locks in `namespace`, omitting any that are now free.
    fn read<'a>(&'a self, namespace: &'a str, names: &'a [String]) -> BackendFuture<'a, Vec<HeldLock>>;

    /// Returns a backend for `namespace` that shares this backend's connections.
    fn in_namespace(&self, namespace: &str) -> Arc<dyn Backend>;
}
