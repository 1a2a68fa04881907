//! What operators can do with a backend: inspect, list and force-release locks.

#[cfg(feature = "__admin")]
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;

#[cfg(feature = "__admin")]
use super::Backend;
use super::{BackendFuture, BackendResult, BoxFuture, Claim};
use crate::holder::HeldLock;

/// A request to release the lock `name`, whoever holds it.
#[derive(Clone, Copy)]
pub(crate) struct ForceRelease<'a> {
    pub(crate) name: &'a str,
    /// The operator's name, which [`Admin::released_by`] reports later.
    pub(crate) by: &'a str,
    /// If this owner token is set and does not hold the lock, nothing is released.
    pub(crate) only: Option<&'a str>,
}

/// The implementations retry transient errors until the timeout.
pub(crate) trait Admin: Send + Sync {
    /// Reads the lock `name`. Returns `None` if it is free.
    fn inspect<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<HeldLock>>;

    /// Lists the locks whose names begin with `prefix`, in pages of varying size. The time to read
    /// a page does not depend on the total number of locks. A lock that is acquired or released
    /// during the listing may be missing.
    fn list(&self, prefix: &str) -> BoxStream<'static, BackendResult<Vec<HeldLock>>>;

    /// Releases a lock, and notifies its waiters. Returns false if nothing was released.
    fn force_release<'a>(&'a self, request: ForceRelease<'a>, timeout: Duration) -> BackendFuture<'a, bool>;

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
pub enum Search<'a> {
    /// Only the namespaces in use.
    Namespaces,
    /// The namespaces, locks and periodic jobs, at least those with this prefix.
    Everything(&'a str),
    /// The names of the locks of periodic jobs, and at least their namespaces.
    Schedules,
}

/// One page of a scan.
#[cfg(feature = "__admin")]
#[derive(Default)]
pub struct SearchPage {
    /// The namespaces that this page shows to be in use.
    pub namespaces: Vec<String>,
    /// The names of locks that may be held.
    pub names: Vec<String>,
    /// The names of the locks of periodic jobs.
    pub schedules: Vec<String>,
    /// About how many keys the server has scanned for this page, or 0 if it has an index.
    pub scanned: u64,
}

/// Access to a backend's locks across namespaces.
#[cfg(feature = "__admin")]
pub(crate) trait AllNamespaces: Send + Sync {
    fn search(&self, wanted: Search<'_>) -> BoxStream<'static, BackendResult<SearchPage>>;

    /// Returns true if the source of fencing tokens for the lock `name` exists. A backend whose
    /// search for namespaces is cheap need not look.
    fn has_fences<'a>(&'a self, _name: &'a str) -> BackendFuture<'a, bool> {
        Box::pin(std::future::ready(Ok(false)))
    }

    /// Reads the named locks in `namespace`, omitting any that are now free.
    fn read<'a>(&'a self, namespace: &'a str, names: &'a [String]) -> BackendFuture<'a, Vec<HeldLock>>;

    /// Returns a backend for `namespace` that shares this backend's connections.
    fn in_namespace(&self, namespace: &str) -> Arc<dyn Backend>;
}
