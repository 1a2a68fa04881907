//! The interface between the library and the servers that store its locks.
//!
//! Each operation is one atomic step on the backend and is safe to send twice. It changes a lock
//! only after checking the owner token, the random value that identifies the caller. After an
//! error, [`BackendError::applied`] says whether the operation took effect, or that this is
//! unknown.
//!
//! A backend knows nothing about `on_conflict` policies or the code that runs under a lock. To add
//! a backend, implement [`Backend`] in a new folder here and add its scheme to `choice/url.rs`.

mod admin;
pub(crate) mod capabilities;
pub(crate) mod choice;
pub(crate) mod claim;
mod cleanup;
mod error;
#[cfg(feature = "queue")]
pub(crate) mod jobs;
pub(crate) mod lock_store;
pub(crate) mod memory;
pub(crate) mod net;
pub(crate) mod posted;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
mod records;
#[cfg(feature = "redis")]
pub(crate) mod redis;
pub(crate) mod release_retries;
mod released_claims;
#[cfg(feature = "once")]
pub(crate) mod result_record;
#[cfg(feature = "once")]
mod results;
mod subscription;
#[cfg(test)]
mod tests;
pub(crate) mod transfer;
mod wake_subscribers;
pub(crate) mod written;

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::sync::watch;

#[cfg(feature = "__admin")]
pub(crate) use self::admin::AllNamespaces;
pub(crate) use self::admin::{Admin, ForceRelease};
#[cfg(feature = "__admin")]
pub use self::admin::{Search, SearchPage};
pub(crate) use self::capabilities::Capabilities;
pub(crate) use self::claim::{Claim, OwnerToken};
#[cfg(any(feature = "redis", feature = "postgres"))]
use self::error::Cause;
#[cfg(feature = "postgres")]
use self::error::retry_transient_if;
pub(crate) use self::error::{
    Applied, Away, BackendError, BackendErrorKind, BackendResult, invalid, retry_transient, runtime_ended,
    task_stopped, with_cause,
};
use self::posted::{InFlight, Post};
pub(crate) use self::records::{NewRecord, Record, RecordBackend, RecordKind, TimedRecord, TimedRecords};
#[cfg(feature = "once")]
pub(crate) use self::results::{ResultBackend, StoreResult};
pub(crate) use self::subscription::{Coverage, Notification, SubscribeTo, Subscription};
use self::written::Written;
use crate::background::runtime::{Deadline, RuntimeRef};
use crate::error::LockError;
use crate::fence::Fence;
pub(crate) use crate::holder::{HeldLock, StoredLock};

/// How long a request waits for its reply by default. It fails sooner if the backend detects that
/// the connection is dead.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_millis(4_500);
/// How long the server keeps a waiter's queue position after its last poll. The time is short,
/// because the waiter may have died.
/// On PostgreSQL, this time runs only while the lock has room for another holder.
pub(crate) const POSITION_TTL: Duration = Duration::from_millis(1_500);
/// How long a call still waits for a reply after its deadline. The call must return within 1 s of
/// the deadline.
pub(crate) const REPLY_GRACE: Duration = Duration::from_millis(700);

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
pub(crate) type BackendFuture<'a, T> = BoxFuture<'a, BackendResult<T>>;
/// The replies to a renewal, each with the index of its claim.
pub(crate) type Renewals<'a> = BoxStream<'a, (usize, BackendResult<Renewed>)>;

/// Turns the replies to one request, which are in the order of the claims, into [`Renewals`].
pub(crate) fn renewed_together<'a>(
    replies: impl Future<Output = Vec<BackendResult<Renewed>>> + Send + 'a,
) -> Renewals<'a> {
    Box::pin(stream::once(replies).flat_map(|replies| stream::iter(replies).enumerate()))
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Acquired {
    /// The claim holds the lock. `free_permits` is the number of semaphore permits still available,
    /// or 0 for other locks.
    Granted {
        fences: Fences,
        free_permits: u32,
    },
    Refused(Refusal),
    /// The lock has a cached result. The claim has neither the lock nor a position.
    Cached(Arc<str>),
    /// The same, but the result has more bytes than the request allows.
    LargeResult {
        bytes: usize,
    },
}

/// The reply to an acquire that got none of its locks. The claim may now be in the server's wait
/// queue, if it asked to join. If it did not, the next request must use a new claim.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Refusal {
    /// The holder or waiter that blocks the claim, for each key that was refused.
    pub(crate) holders: Vec<StoredLock>,
    /// The claim's arrival time on the server's clock, if other servers may need it.
    pub(crate) arrival: Option<u64>,
    /// The request that a grant will name, if the server does not record every poll.
    pub(crate) request_number: Option<u64>,
    /// How many holds of other waiters come before the claim's, or 0 if the server does not say.
    pub(crate) turns: u32,
    /// True if the claim was in a wait queue when the request arrived.
    pub(crate) had_position: bool,
}

impl Acquired {
    /// A grant for a lock that is not a semaphore.
    pub(crate) const fn granted(fences: Fences) -> Self {
        Self::Granted {
            fences,
            free_permits: 0,
        }
    }

    pub(crate) fn refused(holder: StoredLock) -> Self {
        Self::Refused(Refusal {
            holders: vec![holder],
            ..Refusal::default()
        })
    }
}

/// The consecutive fencing tokens that one successful acquire reserves. The new holder uses the
/// first. The rest let this process pass the lock on to its own waiters without asking the server
/// for new tokens.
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
    /// When the server lets the lock expire, if this request gets it.
    pub(crate) ttl: Duration,
    /// How long the caller has waited, which determines its position in the wait queue. Zero puts
    /// it behind all waiters.
    pub(crate) waited: Duration,
    /// How long the caller waits for a held lock in total. Zero if it does not wait.
    pub(crate) max_wait: Duration,
    /// For a call with `once`: the longest cached result, in bytes, that the reply may contain.
    pub(crate) max_result_len: Option<usize>,
    /// True for a job's lock. A full server must grant it, because only a job that runs frees
    /// memory.
    pub(crate) may_exceed_memory_limit: bool,
    /// `None` if the claim does not join the wait queue.
    pub(crate) queue: Option<QueueRequest>,
}

impl AcquireRequest {
    pub(crate) const fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            waited: Duration::ZERO,
            max_wait: Duration::ZERO,
            max_result_len: None,
            may_exceed_memory_limit: false,
            queue: None,
        }
    }

    /// The number of fencing tokens to request. A backend may return fewer.
    pub(crate) fn fences(&self) -> u64 {
        self.queue.map_or(1, |queue| queue.fences)
    }
}

/// The extra parameters of an acquire whose caller will wait if the lock is held. The claim then
/// joins the server's wait queue, if the backend has one. A repeated request keeps its position.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueRequest {
    /// 1 for the claim's first request for a position, 2 for its second, and so on.
    pub(crate) request_number: u64,
    /// The number of fencing tokens to request, at least 1.
    pub(crate) fences: u64,
    /// How many calls of this process wait for the lock. Shown to operators.
    pub(crate) calls: u64,
    /// If true, a release may grant the lock to this claim, for the whole ttl. It does so only
    /// while the claim's connection for notifications is open, because a dead waiter would block
    /// the lock for that long. Any other waiter is told to ask.
    pub(crate) accepts_grant: bool,
    /// How long the claim stays in the wait queue without another request.
    pub(crate) position_ttl: Duration,
    /// How much longer than other waiters this one may sleep before its next request. Its position
    /// lasts that much longer too, but only until the lock has room. The server then wakes the
    /// waiter, which has `position_ttl` to ask, because it may have died.
    pub(crate) sleep: Duration,
    /// The [`Refusal::arrival`] of an earlier reply. Sending it to every server makes them all sort
    /// the claim in the same way.
    pub(crate) arrival: Option<u64>,
    pub(crate) waits_for: WaitsFor,
    /// If true, the request takes no lock and only updates the claim's positions in the wait
    /// queues. The reply is always a refusal. Only backends with several [steps](Backend::steps)
    /// use this.
    pub(crate) only_looks: bool,
}

/// The keys on which a refused claim wants a position. It gets one if the key refuses it, and keeps
/// one that it has. It leaves the wait queues of its other keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitsFor {
    All,
    /// An index into the claim's keys.
    Key(usize),
    Nothing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Renewed {
    Extended,
    /// Nobody holds the lock, for example because it has expired. A renewal does not acquire it
    /// again. Redis also reports this for a shared lock or semaphore that has only other holders.
    Missing,
    /// Another claim holds the lock.
    Taken,
}

/// Whether a release frees the lock immediately (`Nothing`) or after a delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterRelease {
    Nothing,
    /// The lock stays held for this long: for `hold_at_least`, or after a dropped body.
    TakenFor(Duration),
}

pub(crate) struct Release {
    pub(crate) after: AfterRelease,
    /// Boxed, because it is rare, and each layer of a release would have room for it.
    pub(crate) successor: Option<Box<Successor>>,
    /// Notified when the release has been written to the socket. A backend notifies it only if the
    /// release is a single request that no later acquire of this manager can overtake.
    pub(crate) written: Option<Arc<Written>>,
    /// The request, if it has been posted.
    pub(crate) posted: Option<InFlight>,
}

impl Release {
    pub(crate) const fn new(after: AfterRelease) -> Self {
        Self {
            after,
            successor: None,
            written: None,
            posted: None,
        }
    }
}

/// The next exclusive waiter in the releasing process. The release adds it to the server's wait
/// queue, so that no newer call gets the lock before this waiter's own request arrives.
pub(crate) struct Successor {
    pub(crate) value: OwnerToken,
    pub(crate) waited: Duration,
    pub(crate) calls: u64,
    /// Alive while the call still waits with this claim.
    pub(crate) waiter: Weak<()>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Released {
    Done,
    /// The claim no longer holds the lock. An earlier request whose reply was lost has probably
    /// released it, but the lock may also have been lost before that.
    Unconfirmed,
    /// Nobody held the lock, for example because it had expired. See [`Renewed::Missing`].
    Missing,
    /// Another claim holds the lock, so it was not released.
    Taken,
}

fn deadline(runtime: &RuntimeRef, timeout: Duration) -> BackendResult<Deadline> {
    Ok(Deadline::after(&runtime.get().ok_or_else(runtime_ended)?, timeout))
}

/// Waits until a connection has room for another acquire. Gives up after half of the remaining
/// time, because a request that is sent later would probably time out, and then need a release.
///
/// `replies` changes with each of the server's replies. If it sends none meanwhile, its silence has
/// filled the connection, and not our load.
#[cfg(any(feature = "redis", feature = "postgres"))]
async fn admit<'a>(
    in_flight: &'a tokio::sync::Semaphore,
    replies: impl Fn() -> u64,
    deadline: &Deadline,
) -> BackendResult<tokio::sync::SemaphorePermit<'a>> {
    if let Ok(permit) = in_flight.try_acquire() {
        return Ok(permit);
    }
    let replies_before = replies();
    match deadline.within(deadline.left() / 2).limit(in_flight.acquire()).await {
        Ok(Ok(permit)) => Ok(permit),
        _ if replies() == replies_before => Err(BackendError::overloaded(Away::Silent)),
        _ => Err(BackendError::overloaded(Away::No)),
    }
}

/// The lock operations that every backend (Redis, PostgreSQL, memory, a `LockStore`) implements.
///
/// Every operation can be polled on any executor.
pub(crate) trait Backend: Send + Sync + 'static {
    /// Returns the optional features that this backend supports. The manager calls this once, with
    /// its namespace.
    fn capabilities(self: Arc<Self>, namespace: &str) -> Capabilities;

    /// Connects, and checks that the server can store locks. If the URL causes the failure, the
    /// error says which part of it is wrong.
    fn check(&self, _timeout: Duration) -> BoxFuture<'_, Result<(), LockError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Acquires all locks of `claim`, or none. A lock is granted if the claim, the holders and all
    /// older waiters could hold it at the same time. If `claim` already holds the lock, the ttl is
    /// reset.
    ///
    /// After an error or a dropped future, retry with a new claim. The failed request may still
    /// have taken the lock, so the backend releases the old claim in the background.
    fn acquire<'a>(
        &'a self,
        claim: &'a Claim,
        request: &'a AcquireRequest,
        timeout: Duration,
    ) -> BackendFuture<'a, Acquired>;

    /// [Posts](posted) the first request of a claim for one lock. It succeeds with a grant or a
    /// cached result.
    fn post_acquire(&self, _claim: &Claim, _request: &AcquireRequest, post: Post<'_>) {
        post.decline();
    }

    /// Like [`acquire`](Self::acquire), but goes on with the request if it has been `posted`. A
    /// future that is dropped releases that request's claim only if it has been polled.
    fn adopt_acquire<'a>(
        &'a self,
        claim: &'a Claim,
        request: &'a AcquireRequest,
        timeout: Duration,
        _posted: Option<InFlight>,
    ) -> BackendFuture<'a, Acquired> {
        self.acquire(claim, request, timeout)
    }

    /// Splits a multi-lock claim into parts that can each be acquired atomically. The order of the
    /// parts is the same for all callers.
    fn steps(&self, claim: &Claim) -> Vec<Claim> {
        let mut steps = claim.parts().into_owned();
        steps.sort_unstable_by(|one, other| one.name().cmp(other.name()));
        steps
    }

    /// Returns the address of the cluster node that has the lock `name`, as far as that is known.
    /// The nodes of a cluster fail independently of each other.
    fn node_of(&self, _name: &str) -> Option<Arc<str>> {
        None
    }

    /// Raises the fencing token of `step`, one part of a multi-key claim, to `fence`. A multi-key
    /// call uses the largest token of its locks, so the other locks' counters must catch up.
    /// Backends with a single token sequence keep the default.
    ///
    /// Fails if another holder may have the same token, because the lock was lost in the meantime.
    fn raise_fence<'a>(
        &'a self,
        _step: &'a Claim,
        _fence: Fence,
        _ttl: Duration,
        _timeout: Duration,
    ) -> BackendFuture<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Resets the ttl of each claim that still holds its lock, and yields one reply per claim as
    /// soon as it is known: a key or node that hangs must not delay the others. Each claim must
    /// have exactly one key.
    fn renew<'a>(&'a self, claims: &'a [(&'a Claim, Duration)], timeout: Duration) -> Renewals<'a>;

    /// Releases the lock if `claim` holds it, removes the claim from the wait queue, and notifies
    /// the waiters. The claim must have exactly one key.
    ///
    /// Returns within a second, unless the server is known to be slower. After a failure, the
    /// backend retries in the background until `ttl` has elapsed. Not cancel safe.
    fn release<'a>(&'a self, claim: &'a Claim, release: Release, ttl: Duration) -> BackendFuture<'a, Released>;

    /// [Posts](posted) a release without a successor. [`release`](Self::release) adopts it.
    fn post_release(&self, _claim: &Claim, _release: Release, post: Post<'_>) {
        post.decline();
    }

    fn subscribe(&self, to: SubscribeTo<'_>) -> Box<dyn Subscription>;

    /// Counts events in which the server may have lost locks, such as a reconnect or a failover.
    /// When the count changes, the manager renews all leases immediately.
    fn data_loss_epoch(&self) -> Option<watch::Receiver<u64>> {
        None
    }
}
