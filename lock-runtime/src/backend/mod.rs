//! The interface between the library and the servers that store its locks.
//!
//! Each operation is one atomic step on the backend. A client may send it twice. It compares the claim's token before
//! it changes anything. Its result is one of three: done, not done, or unknown ([`BackendError::applied`]).
//!
//! A backend knows no policy, no waiting call and no body. A new one is a folder here that implements [`Backend`], and a scheme in
//! `url.rs`.

mod admin;
pub(crate) mod backlog;
pub(crate) mod capabilities;
mod claim;
mod cleanup;
mod error;
#[cfg(feature = "queue")]
pub(crate) mod job_store;
pub(crate) mod memory;
pub(crate) mod net;
mod notifier;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(feature = "redis")]
pub(crate) mod redis;
pub(crate) mod release_retries;
#[cfg(feature = "once")]
mod result_store;
pub(crate) mod retry;
pub(crate) mod settings;
mod subscription;
pub(crate) mod url;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

pub(crate) use self::admin::Admin;
#[cfg(feature = "cli-core")]
pub(crate) use self::admin::{AllNamespaces, Search, SearchPage};
pub(crate) use self::capabilities::Capabilities;
pub(crate) use self::claim::{Claim, OwnerToken};
pub(crate) use self::error::{Applied, BackendError, BackendErrorKind, BackendResult, invalid, runtime_ended};
#[cfg(feature = "once")]
pub(crate) use self::result_store::ResultStore;
pub(crate) use self::subscription::{AnyOf, Notification, SubscribeTo, Subscription};
use crate::background::runtime::{Deadline, RuntimeRef};
use crate::error::LockError;
use crate::fence::Fence;
pub(crate) use crate::holder::{HeldLock, StoredLock};

/// The timeout of a request whose caller sets none. A dead connection does not take so long: the backend notices it, and fails its
/// requests.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_millis(4_500);

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
pub(crate) type BackendFuture<'a, T> = BoxFuture<'a, BackendResult<T>>;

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

/// Converts the timeout of an operation into a deadline on the manager's runtime.
fn deadline(runtime: &RuntimeRef, timeout: Duration) -> BackendResult<Deadline> {
    Ok(Deadline::after(&runtime.get().ok_or_else(runtime_ended)?, timeout))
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
    /// Returns the optional parts of this backend for one namespace. The manager calls it once.
    fn capabilities(self: Arc<Self>, namespace: &str) -> Capabilities;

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
    ) -> BackendFuture<'a, Acquired>;

    /// Splits a claim for several locks into claims that this backend can serve in one step each. All claims get their steps in one
    /// order.
    fn steps(&self, claim: &Claim) -> Vec<Claim> {
        in_order(claim.parts().into_owned())
    }

    /// Makes the later fences of the lock `name` larger than `fence`. For a claim that got locks with different fences in several
    /// steps. Not needed if all locks have the same source of fences.
    fn raise_fence<'a>(&'a self, _name: &'a str, _fence: Fence, _timeout: Duration) -> BackendFuture<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Sets the ttl of each claim that holds its lock, counted from now. Returns one reply for each claim, in order. Each claim is for
    /// one lock, also for the operations below.
    fn renew<'a>(
        &'a self,
        claims: &'a [(&'a Claim, Duration)],
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<BackendResult<Renewed>>>;

    /// Releases the lock if `claim` holds it, ends the claim's queue position, and notifies the waiters. Returns within a
    /// second, unless the server is known to be slower. After a failure the backend repeats the release in the background, until `ttl` is over. Not cancel safe.
    fn release<'a>(&'a self, claim: &'a Claim, after: AfterRelease, ttl: Duration) -> BackendFuture<'a, Released>;

    fn subscribe(&self, to: SubscribeTo<'_>) -> Box<dyn Subscription>;

    /// Counts the events after which locks may be lost: a reconnection, a failover. The manager then renews all leases
    /// at once.
    fn data_loss_epoch(&self) -> Option<watch::Receiver<u64>> {
        None
    }

    /// Closes the connections on the callers' runtimes. No request follows.
    fn close(&self) {}
}
