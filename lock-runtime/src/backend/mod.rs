//! The interface between the library and the servers that store its locks.
//!
//! Each operation is one atomic step on the backend. A client may send it twice. It compares the claim's token before
//! it changes anything. Its result is one of three: done, not done, or unknown ([`BackendError::applied`]).
//!
//! A backend knows no policy, no waiting call and no body. A new one is a folder here that implements [`Backend`], and a scheme in
//! `url.rs`.

pub(crate) mod backlog;
mod capability;
mod claim;
mod error;
#[cfg(feature = "queue")]
pub(crate) mod job_store;
pub(crate) mod memory;
pub(crate) mod net;
mod notifier;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod redis;
mod release_retries;
pub(crate) mod retry;
pub(crate) mod settings;
mod subscription;
pub(crate) mod url;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(crate) use self::capability::Capability;
pub(crate) use self::claim::{Claim, OwnerToken};
pub(crate) use self::error::{Applied, BackendError, BackendErrorKind, invalid, runtime_ended};
pub(crate) use self::subscription::{AnyOf, Notification, SubscribeTo, Subscription};
use crate::background::runtime::BackgroundRuntime;
use crate::error::LockError;
use crate::fence::Fence;
pub(crate) use crate::holder::{HeldLock, StoredLock};

/// The timeout of a request whose caller sets none. A dead connection does not take so long: the backend notices it, and fails its
/// requests.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_millis(4_500);
/// The default of [`Backend::renewal_window`].
pub(crate) const RENEWAL_WINDOW: Duration = Duration::from_millis(40);

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The reply to an acquire.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Acquired {
    /// The claim holds the lock. `free_permits`: how many more claims like it fit now; 0 for a claim without permits.
    Granted { fences: Fences, free_permits: u32 },
    /// Another claim holds the lock. `None`: the backend did not say which. The next request needs a new claim.
    Busy(Option<StoredLock>),
    /// Another claim holds the lock, and this one has a position in the backend's queue. Use it for the next request, too.
    Queued(Option<StoredLock>),
}

impl Acquired {
    /// The grant of a claim without permits.
    pub(crate) const fn granted(fences: Fences) -> Self {
        Self::Granted {
            fences,
            free_permits: 0,
        }
    }
}

/// Consecutive fences that belong to one grant. The claim uses the first one; the others are for the waiters of its own
/// process to which it hands off the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fences {
    pub(crate) first: Fence,
    /// At least 1.
    pub(crate) count: u64,
}

impl Fences {
    pub(crate) const fn one(fence: Fence) -> Self {
        Self { first: fence, count: 1 }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct AcquireRequest {
    /// The ttl of the lease if this request gets the lock.
    pub(crate) ttl: Duration,
    /// For how long its caller has waited. Positions in the backend's queue that came later are not in the claim's way.
    pub(crate) waited: Duration,
    /// `None`: the claim does not join the backend's queue.
    pub(crate) queue: Option<QueueRequest>,
}

impl AcquireRequest {
    /// The request of a caller that has not waited.
    pub(crate) const fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            waited: Duration::ZERO,
            queue: None,
        }
    }

    /// How many fences the claim wants. A backend may give fewer.
    pub(crate) fn fences(&self) -> u64 {
        self.queue.map_or(1, |queue| queue.fences)
    }

    /// Returns true if the claim may have a queue position already.
    pub(crate) fn is_repeated(&self) -> bool {
        self.queue.is_some_and(|queue| queue.request_number > 1)
    }
}

/// The part of an acquire that is for a claim which waits. If the backend has a queue, the claim joins it, or keeps its
/// position.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueRequest {
    /// Counts the requests of this claim.
    pub(crate) request_number: u64,
    /// How many fences the claim wants, at least 1.
    pub(crate) fences: u64,
    /// How many calls of this process wait for the lock, for operators.
    pub(crate) calls: u64,
    /// The ttl of the lease if a release grants the lock to this claim later. It is short, because the claim's process
    /// may be dead; a living one renews the lease. Zero: a release cannot grant it the lock, and notifies it instead.
    pub(crate) grant_ttl: Duration,
    /// How long the claim keeps its queue position without another request.
    pub(crate) position_ttl: Duration,
    /// How long the last request took.
    pub(crate) latency: Duration,
}

/// The reply to a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Renewed {
    Extended,
    /// The key is gone. A renewal never creates it again.
    Missing,
    /// The key has another value.
    Taken,
}

/// The state of the lock after a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterRelease {
    Nothing,
    /// The lock stays taken for this long (`hold_at_least`).
    TakenFor(Duration),
}

/// The reply to a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Released {
    Done,
    /// The key was gone.
    Missing,
    /// The key has another value, and was not changed.
    Taken,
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
    fn search(&self, wanted: Search) -> BoxStream<'static, Result<SearchPage, BackendError>>;

    /// Reads the locks with these names, which are all in `namespace`. Leaves out those that are free by now.
    fn read<'a>(
        &'a self,
        namespace: &'a str,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<Vec<HeldLock>, BackendError>>;

    /// A backend for one namespace, over the same connections.
    fn in_namespace(&self, namespace: &str) -> Arc<dyn Backend>;
}

#[cfg(feature = "queue")]
fn no_results() -> BackendError {
    BackendError::permanent(Capability::Results.unsupported(None).to_string())
}

/// Sorts claims by the names of their locks, so that all callers get them in one order.
pub(crate) fn in_order(mut claims: Vec<Claim>) -> Vec<Claim> {
    claims.sort_unstable_by(|one, other| one.name().cmp(other.name()));
    claims
}

/// Stores locks.
///
/// Every operation can be polled on every executor.
pub(crate) trait Backend: Send + Sync + 'static {
    /// Passes the runtime for connections, timers, and work that goes on without a caller. Called before all operations.
    fn start(&self, _runtime: &Arc<BackgroundRuntime>) {}

    /// The manager sends no request that needs a capability for which this is false.
    fn supports(&self, capability: Capability) -> bool {
        capability != Capability::Transactions
    }

    /// Connects, and checks that the server can store locks. The error names the part of the URL that is wrong.
    fn check(&self, _timeout: Duration) -> BoxFuture<'_, Result<(), LockError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Gives the lock to `claim`, if no other claim holds it. If `claim` holds it already, its ttl starts anew.
    ///
    /// After a failure or a drop the claim must not be used again: the backend releases what it has locked, or may still
    /// lock, in the background.
    fn acquire<'a>(
        &'a self,
        claim: &'a Claim,
        request: &'a AcquireRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Acquired, BackendError>>;

    /// Splits a claim for several locks into claims that this backend can serve in one step each. All claims get their steps in one
    /// order.
    fn steps(&self, claim: &Claim) -> Vec<Claim> {
        in_order(claim.parts().into_owned())
    }

    /// Makes the later fences of the lock `name` larger than `fence`. For a claim that got locks with different fences in several
    /// steps. Not needed if all locks have the same source of fences.
    fn raise_fence<'a>(
        &'a self,
        _name: &'a str,
        _fence: Fence,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<(), BackendError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns true if a release notifies the waiter of its own process in time for both requests to go together.
    fn acquires_with_release(&self) -> bool {
        false
    }

    /// Leases that are due within this time are renewed together: this saves requests and timer wake-ups.
    fn renewal_window(&self) -> Duration {
        RENEWAL_WINDOW
    }

    /// Sets the ttl of each claim that holds its lock, counted from now. Returns one reply for each claim, in order. Each claim is for
    /// one lock, also for the operations below.
    fn renew<'a>(
        &'a self,
        claims: &'a [(&'a Claim, Duration)],
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<Result<Renewed, BackendError>>>;

    /// Releases the lock if `claim` holds it, ends the claim's queue position, and notifies the waiters. Returns within a
    /// second, unless the server is known to be slower. After a failure the backend repeats the release in the background, until `ttl` is over. Not cancel safe.
    fn release<'a>(
        &'a self,
        claim: &'a Claim,
        after: AfterRelease,
        ttl: Duration,
    ) -> BoxFuture<'a, Result<Released, BackendError>>;

    /// Reads the lock `name`. `None`: it is free.
    fn inspect<'a>(&'a self, name: &'a str, timeout: Duration)
    -> BoxFuture<'a, Result<Option<HeldLock>, BackendError>>;

    /// Reads the locks whose names begin with `prefix`, in pages of any size. The time for a page does not depend on the number
    /// of locks. A lock that is acquired or released meanwhile may be missing.
    fn list(&self, prefix: &str) -> BoxStream<'static, Result<Vec<HeldLock>, BackendError>>;

    /// Releases the lock, no matter which claim holds it, and notifies the waiters. Returns false if it was free. `by`: the
    /// owner label of the operator's manager, for [`released_by`](Self::released_by). `only`: the token of the claim that may
    /// lose the lock; returns false if another one holds it.
    fn force_release<'a>(
        &'a self,
        name: &'a str,
        by: &'a str,
        only: Option<&'a str>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<bool, BackendError>>;

    /// Returns who released the lock of this claim by force. `None`: nobody did, or it is not known.
    fn released_by<'a>(&'a self, claim: &'a Claim) -> BoxFuture<'a, Option<String>>;

    /// Stores the result of a call. With `release`, also [releases](Self::release) its lock, in one step or in this order. Returns false,
    /// and changes nothing, if the claim does not hold the lock and no earlier request has stored the result. `ttl`: that of the lease.
    #[cfg(feature = "queue")]
    fn store_result<'a>(
        &'a self,
        _claim: &'a Claim,
        _result: &'a crate::cached_result::NewResult,
        _release: Option<AfterRelease>,
        _ttl: Duration,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<bool, BackendError>> {
        Box::pin(std::future::ready(Err(no_results())))
    }

    /// Returns the stored result of the lock `name`.
    #[cfg(feature = "queue")]
    fn load_result<'a>(
        &'a self,
        _name: &'a str,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<Option<String>, BackendError>> {
        Box::pin(std::future::ready(Err(no_results())))
    }

    /// As [`load_result`](Self::load_result), for a call whose acquire has a reply. Under overload, it passes the requests of new calls.
    #[cfg(feature = "queue")]
    fn load_after_acquire<'a>(
        &'a self,
        name: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Option<String>, BackendError>> {
        self.load_result(name, timeout)
    }

    /// Removes the stored result of the lock `name`. Returns true if there was one.
    #[cfg(feature = "queue")]
    fn forget<'a>(&'a self, _name: &'a str, _timeout: Duration) -> BoxFuture<'a, Result<bool, BackendError>> {
        Box::pin(std::future::ready(Err(no_results())))
    }

    /// The same servers for a program that works in all namespaces. `None`: this backend has no such program.
    #[cfg(feature = "cli-core")]
    fn all_namespaces(&self) -> Option<Box<dyn AllNamespaces>> {
        None
    }

    fn subscribe(&self, to: SubscribeTo<'_>) -> Box<dyn Subscription>;

    /// Counts the events after which locks may be lost: a reconnection, a failover. The manager then renews all leases
    /// at once.
    fn data_loss_epoch(&self) -> Option<watch::Receiver<u64>> {
        None
    }

    /// Waits for the work in the background; a shutdown calls it. Releases of requests that may still arrive are repeated
    /// until `last_call` is cancelled. Cancel safe.
    fn finish_pending<'a>(&'a self, _last_call: &'a CancellationToken) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Closes the connections on the callers' runtimes. No request follows.
    fn close(&self) {}

    /// The stored calls of `namespace`. `None`: this backend cannot store calls.
    #[cfg(feature = "queue")]
    fn jobs(&self, _namespace: &str) -> Option<Arc<dyn job_store::JobStore>> {
        None
    }
}
