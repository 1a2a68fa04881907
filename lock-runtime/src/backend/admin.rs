//! What operators can do with a backend: inspect, list and force-release locks.

#[cfg(feature = "cli-core")]
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;

#[cfg(feature = "cli-core")]
use super::Backend;
use super::{BackendFuture, BackendResult, BoxFuture, Claim};
use crate::holder::HeldLock;

pub(crate) trait Admin: Send + Sync {
    /// Reads the lock `name`. `None`: it is free.
    fn inspect<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<HeldLock>>;

    /// Reads the locks whose names begin with `prefix`, in pages of any size. The time for a page does not depend on the number
    /// of locks. A lock that is acquired or released meanwhile may be missing.
    fn list(&self, prefix: &str) -> BoxStream<'static, BackendResult<Vec<HeldLock>>>;

    /// Releases the lock, no matter which claim holds it, and notifies the waiters. Returns false if it was free. `by`: the
    /// owner label of the operator's manager, for [`released_by`](Self::released_by). `only`: the token of the claim that may
    /// lose the lock; returns false if another one holds it.
    fn force_release<'a>(
        &'a self,
        name: &'a str,
        by: &'a str,
        only: Option<&'a str>,
        timeout: Duration,
    ) -> BackendFuture<'a, bool>;

    /// Returns who released the lock of this claim by force. `None`: nobody did, or it is not known.
    fn released_by<'a>(&'a self, claim: &'a Claim) -> BoxFuture<'a, Option<String>>;

    /// The same servers for a program that works in all namespaces. `None`: this backend has no such program.
    #[cfg(feature = "cli-core")]
    fn all_namespaces(&self) -> Option<Box<dyn AllNamespaces>> {
        None
    }
}

/// What [`AllNamespaces::search`] must find.
#[cfg(feature = "cli-core")]
#[derive(Clone, Copy)]
pub(crate) enum Search {
    Namespaces,
    Everything,
}

#[cfg(feature = "cli-core")]
pub(crate) struct SearchPage {
    pub(crate) namespaces: Vec<String>,
    /// The names that may be those of locks.
    pub(crate) names: Vec<String>,
}

/// The servers of a backend, whatever namespace a lock is in.
#[cfg(feature = "cli-core")]
pub(crate) trait AllNamespaces: Send + Sync {
    /// Searches the servers, in pages.
    fn search(&self, wanted: Search) -> BoxStream<'static, BackendResult<SearchPage>>;

    /// Reads the locks with these names, which are all in `namespace`. Leaves out those that are free by now.
    fn read<'a>(&'a self, namespace: &'a str, names: &'a [String]) -> BackendFuture<'a, Vec<HeldLock>>;

    /// A backend for one namespace, over the same connections.
    fn in_namespace(&self, namespace: &str) -> Arc<dyn Backend>;
}
