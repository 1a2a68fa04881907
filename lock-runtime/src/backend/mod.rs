//! The interface between the library and the servers that store its locks.
//!
//! Each operation is one atomic step on the backend. A client may send it twice. It compares the claim's token before
//! it changes anything. Its result is one of three: done, not done, or unknown ([`BackendError::applied`]).
//!
//! A backend knows no policy, no waiting call and no body. A new one is a folder here that implements [`Backend`], and a scheme in
//! `open_url.rs`.

pub(crate) mod backlog;
mod capability;
pub(crate) mod credentials_callback;
#[cfg(feature = "queue")]
pub(crate) mod job_store;
pub(crate) mod memory;
pub(crate) mod open_url;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod redis;
pub(crate) mod redlock;
mod release_retries;
pub(crate) mod retry;
mod socket;
pub(crate) mod tls;
mod topic;
#[cfg_attr(
    not(feature = "simulation"),
    allow(unreachable_pub, reason = "public for simulations only")
)]
pub(crate) mod transport;

use std::borrow::Cow;
use std::error::Error;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use futures_util::stream::BoxStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

pub(crate) use self::capability::Capability;
use crate::background::join::join_all;
use crate::background::runtime::BackgroundRuntime;
use crate::error::LockError;
use crate::fence::Fence;
pub(crate) use crate::holder::{HeldLock, StoredLock};
use crate::key::{Key, Keys};
use crate::options::LockMode;

/// The timeout of a request whose caller sets none. A dead connection does not take so long: the backend notices it, and fails its
/// requests.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_millis(4_500);
/// The default of [`Backend::renewal_window`].
pub(crate) const RENEWAL_WINDOW: Duration = Duration::from_millis(40);

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A lock, and the token with which one caller holds it or wants to hold it. Or several locks, which it gets together.
#[derive(Debug, Clone)]
pub(crate) struct Claim {
    /// Include the namespace.
    pub(crate) keys: Keys,
    pub(crate) value: OwnerToken,
    /// Others probably wait for the lock: the claim has waited itself, or has held it for long.
    pub(crate) is_contended: bool,
}

impl Claim {
    /// The first key.
    pub(crate) fn key(&self) -> &Key {
        self.keys.first()
    }

    /// The name of the first key in the backend: namespace and key.
    pub(crate) fn name(&self) -> &str {
        self.key().name()
    }

    /// A claim for each key, with the same token.
    pub(crate) fn parts(&self) -> Cow<'_, [Self]> {
        if !self.keys.are_several() {
            return Cow::Borrowed(std::slice::from_ref(self));
        }
        let part = |key: &Key| Self {
            keys: key.clone().into(),
            value: self.value.clone(),
            is_contended: self.is_contended,
        };
        self.keys.all().iter().map(part).collect()
    }

    /// Returns true for one lock that nobody else may hold at the same time. Most claims are so.
    pub(crate) fn is_plain(&self) -> bool {
        self.value.mode == LockMode::Exclusive && !self.keys.are_several()
    }
}

/// The value that the backend stores for a lease. It becomes a text only when it is sent, to save memory while the
/// lease lives.
///
/// The token alone identifies the claim. The rest is for operators.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct OwnerToken {
    /// Unique for each lease.
    pub(crate) token: Uuid,
    /// The manager's owner label.
    pub(crate) owner: Arc<str>,
    /// The function that wants the lock.
    pub(crate) function: &'static str,
    /// The time of the request, in milliseconds since 1970.
    pub(crate) since: u64,
    /// The scripts read it from the stored text.
    pub(crate) mode: LockMode,
}

impl OwnerToken {
    #[cfg(test)]
    pub(crate) fn for_test(token: u128, owner: &str) -> Self {
        Self {
            token: Uuid::from_u128(token),
            owner: owner.into(),
            function: "shop::ship",
            since: 1_797_621_638_209,
            mode: LockMode::Exclusive,
        }
    }

    /// The stored text: token, space, owner label, tab, function, tab, time. If others may hold the lock, too: tab, and `shared`
    /// or the number of permits.
    pub(crate) fn text(&self) -> String {
        self.with_parts(|parts| parts.concat())
    }

    /// Passes the parts of [`text`](Self::text) to `take`.
    pub(crate) fn with_parts<T>(&self, take: impl FnOnce([&str; 8]) -> T) -> T {
        let mut token = Uuid::encode_buffer();
        let token: &str = self.token.hyphenated().encode_lower(&mut token);
        let since = self.since.to_string();
        let permits;
        let mode = match self.mode {
            LockMode::Exclusive => "",
            LockMode::Shared => "\tshared",
            LockMode::Permits(count) => {
                permits = format!("\t{count}");
                &permits
            }
        };
        take([token, " ", &self.owner, "\t", self.function, "\t", &since, mode])
    }
}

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

/// An operation without a usable reply.
#[derive(Debug)]
pub(crate) struct BackendError {
    pub(crate) kind: BackendErrorKind,
    pub(crate) applied: Applied,
    /// The end of the error's text: what happened, and what to do.
    pub(crate) reason: String,
    pub(crate) source: Option<Box<dyn Error + Send + Sync>>,
}

impl BackendError {
    /// Nothing was applied, and another attempt may succeed.
    pub(crate) fn transient(reason: impl Into<String>) -> Self {
        Self::new(BackendErrorKind::Transient, Applied::No, reason)
    }

    /// The lock is taken by a claim under which no body runs, so a call with `"skip"` must not take that for a conflict.
    fn releasing() -> Self {
        let reason = "an earlier request of this process has locked the key, and its release has no reply yet";
        Self::new(BackendErrorKind::Releasing, Applied::No, reason)
    }

    /// Nothing was applied, and nothing will be until somebody changes the settings.
    pub(crate) fn permanent(reason: impl Into<String>) -> Self {
        Self::new(BackendErrorKind::Permanent, Applied::No, reason)
    }

    pub(crate) fn new(kind: BackendErrorKind, applied: Applied, reason: impl Into<String>) -> Self {
        Self {
            kind,
            applied,
            reason: reason.into(),
            source: None,
        }
    }

    /// The same failure for another caller. A source cannot be cloned.
    pub(crate) fn without_source(&self) -> Self {
        Self::new(self.kind, self.applied, self.reason.clone())
    }

    /// The failure of a later step: an earlier one has changed something.
    pub(crate) fn in_later_step(mut self) -> Self {
        self.applied = Applied::Unknown;
        self
    }

    /// The same as the error of a call for the lock `key`.
    pub(crate) fn into_lock_error(self, key: &Key) -> LockError {
        match self.kind {
            BackendErrorKind::WrongType => LockError::WrongType { key: key.clone() },
            BackendErrorKind::Transient
            | BackendErrorKind::Releasing
            | BackendErrorKind::Split
            | BackendErrorKind::Unconfirmed
            | BackendErrorKind::Permanent => LockError::Unavailable {
                key: Some(key.clone()),
                reason: self.reason,
                source: self.source,
            },
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackendErrorKind {
    /// The backend cannot be reached, or refuses at present. Another attempt may succeed.
    Transient,
    /// A claim that this manager has given up still has the lock. Its release is on its way, so another attempt may succeed.
    Releasing,
    /// The servers' votes were split between several claims. Another attempt may succeed.
    Split,
    /// Too few replicas confirmed the lease in time, and it was released. Another attempt may succeed; it takes as
    /// long.
    Unconfirmed,
    /// The backend refuses until somebody changes its settings or ours: a wrong password, a missing permission.
    Permanent,
    /// The key holds a value of another Redis type.
    WrongType,
}

impl BackendErrorKind {
    /// Returns true if another attempt would fail, too.
    pub(crate) const fn is_final(self) -> bool {
        matches!(self, Self::Permanent | Self::WrongType)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Applied {
    No,
    /// The request was not sent, because there was no connection in time, or no room on it. There may be soon.
    NotSent,
    Unknown,
}

/// What a subscription is about.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SubscribeTo<'a> {
    /// The release of the lock with this name.
    Release(&'a str),
    /// The release of each of the claim's locks, and its grant to this claim.
    Grant(&'a Claim),
    /// A channel of the [`JobStore`](job_store::JobStore).
    #[cfg(feature = "queue")]
    Jobs(&'a str),
}

impl<'a> SubscribeTo<'a> {
    pub(crate) fn name(self) -> &'a str {
        match self {
            Self::Release(name) => name,
            Self::Grant(claim) => claim.name(),
            #[cfg(feature = "queue")]
            Self::Jobs(channel) => channel,
        }
    }
}

/// Notifies a waiter. A notification can come without a reason, and it can get lost, so waiters use a timer, too.
pub(crate) trait Subscription: Send {
    /// Resolves when the subscription is active. From then on, the release of the present holder is not missed. Call
    /// it again after each notification. Cancel safe.
    fn ready(&mut self) -> BoxFuture<'_, ()>;
    /// Resolves at the next notification. Cancel safe.
    fn notified(&mut self) -> BoxFuture<'_, Notification>;
}

/// Several subscriptions in one, for a claim for several locks.
pub(crate) struct AnyOf(Vec<Box<dyn Subscription>>);

impl AnyOf {
    /// Subscribes to the release of each lock of the claim.
    pub(crate) fn each_lock(
        claim: &Claim,
        subscribe: impl Fn(&Claim) -> Box<dyn Subscription>,
    ) -> Box<dyn Subscription> {
        Box::new(Self(claim.parts().iter().map(subscribe).collect()))
    }
}

impl Subscription for AnyOf {
    fn ready(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            join_all(self.0.iter_mut().map(|subscription| subscription.ready())).await;
        })
    }

    fn notified(&mut self) -> BoxFuture<'_, Notification> {
        Box::pin(async move {
            let each = self.0.iter_mut().map(|subscription| subscription.notified());
            select_all(each).await.0
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notification {
    /// Something may have changed: the waiter should send another request.
    Changed,
    /// The claim got the lock for [`QueueRequest::grant_ttl`]. That time has begun already, and the lock may have been
    /// released since.
    Granted {
        fence: Fence,
        /// The [`QueueRequest::request_number`] of the claim's last request before the grant.
        request_number: u64,
    },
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
