//! A backend for tests that sends scripted replies, on the test's own clock, and records the requests.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::BoxStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::backend::{
    AcquireRequest, Acquired, AfterRelease, Applied, Backend, BackendError, BackendErrorKind, BoxFuture, Claim,
    Notification, OwnerToken, Released, Renewed, SubscribeTo, Subscription,
};
use crate::background::clock::ClockSource;
use crate::context::ManagerContext;
use crate::fence::Fence;
use crate::holder::HeldLock;
use crate::key::Key;
use crate::lease::active_leases::ActiveLeases;
use crate::lease::state::{HandOffBudget, LeaseInner, NewLease, deadline, next_renewal};
use crate::manager::ManagerInner;
use crate::options::{CallOptions, DEFAULT_TTL, ResolvedOptions};
use crate::telemetry::Telemetry;

/// The delay of a reply, and the reply.
pub(crate) type Reply<T> = (Duration, Result<T, BackendError>);

pub(crate) const AT_ONCE: Duration = Duration::ZERO;

/// Requests without a scripted reply time out.
#[derive(Default)]
pub(crate) struct MockBackend {
    acquires: Mutex<VecDeque<Reply<Acquired>>>,
    releases: Mutex<VecDeque<Reply<Released>>>,
    /// The replies to reads of a result.
    #[cfg(feature = "queue")]
    pub(crate) results: Mutex<VecDeque<Reply<Option<String>>>>,
    /// With their times.
    requests: Mutex<Vec<(Instant, Request)>>,
    /// The number of leases and the timeout of each renewal. Every lease is extended.
    pub(crate) renewed: Mutex<Vec<(usize, Duration)>>,
    /// The times of the renewals.
    pub(crate) renewed_at: Mutex<Vec<Instant>>,
    /// The delay of a reply to a renewal.
    pub(crate) renewal_takes: Mutex<Duration>,
    /// Incremented when the backend may have lost data.
    pub(crate) data_loss: watch::Sender<u64>,
    /// The number of panics to come in the renewal task.
    pub(crate) panics: AtomicUsize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    /// Has the token.
    Acquire(String),
    Release(AfterRelease),
}

pub(crate) fn failed<T>(kind: BackendErrorKind, applied: Applied) -> Result<T, BackendError> {
    Err(BackendError {
        kind,
        applied,
        reason: "as scripted".to_owned(),
        source: None,
    })
}

/// A request that did not reach the server.
pub(crate) fn unsent<T>() -> Result<T, BackendError> {
    failed(BackendErrorKind::Transient, Applied::No)
}

/// A request whose reply was lost.
pub(crate) fn unknown<T>() -> Result<T, BackendError> {
    failed(BackendErrorKind::Transient, Applied::Unknown)
}

pub(crate) const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl MockBackend {
    pub(crate) fn acquires(self, replies: impl IntoIterator<Item = Reply<Acquired>>) -> Self {
        self.acquires.lock().unwrap().extend(replies);
        self
    }

    pub(crate) fn releases(self, replies: impl IntoIterator<Item = Reply<Released>>) -> Self {
        self.releases.lock().unwrap().extend(replies);
        self
    }

    /// Makes a manager with this backend, on the runtime and the clock of the test.
    pub(crate) fn manager(self) -> (Arc<Self>, Arc<ManagerInner>) {
        // Fixed random delays: a test that adds them up would fail now and then.
        fastrand::seed(7);
        let backend = Arc::new(self);
        let owner = "owner".to_owned();
        let context = ManagerContext::new(
            Arc::clone(&backend) as Arc<dyn Backend>,
            String::new(),
            owner,
            DEFAULT_TTL,
            None,
            false,
        );
        (backend, Arc::new(ManagerInner::new(context, ClockSource::Simulated)))
    }

    /// Returns when the acquires were sent, in milliseconds after `began`, rounded down to tens.
    pub(crate) fn acquired(&self, began: Instant) -> Vec<u128> {
        self.times(began, |request| matches!(request, Request::Acquire(_)))
    }

    /// Returns when the releases were sent, in milliseconds after `began`, rounded down to tens.
    pub(crate) fn released(&self, began: Instant) -> Vec<u128> {
        self.times(began, |request| matches!(request, Request::Release(_)))
    }

    pub(crate) fn requests(&self) -> Vec<Request> {
        self.requests
            .lock()
            .unwrap()
            .iter()
            .map(|(_, request)| request.clone())
            .collect()
    }

    fn times(&self, began: Instant, which: impl Fn(&Request) -> bool) -> Vec<u128> {
        let request = self.requests.lock().unwrap();
        let request = request.iter().filter(|(_, request)| which(request));
        // Rounded, because delays are calculated in floats and may be a little too long.
        request
            .map(|(at, _)| at.duration_since(began).as_millis() / 10 * 10)
            .collect()
    }

    fn takes_panic(&self) -> bool {
        let left = self
            .panics
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        left.is_ok()
    }

    fn record(&self, request: Request) {
        self.requests.lock().unwrap().push((Instant::now(), request));
    }
}

/// Makes a lease of the lock `k`, which is renewed.
pub(crate) fn lease(manager: &ManagerInner, options: &CallOptions) -> Arc<LeaseInner> {
    let lease = unwatched(manager, options);
    active_leases(manager).watch(&lease);
    lease
}

/// Returns the runtime that renews and releases the leases of the test.
pub(crate) fn active_leases(manager: &ManagerInner) -> Arc<ActiveLeases> {
    manager.acquirer(&Key::from("k")).unwrap().into_owned().active_leases
}

/// As [`lease`], but nothing renews the lease.
pub(crate) fn unwatched(manager: &ManagerInner, options: &CallOptions) -> Arc<LeaseInner> {
    let clock = active_leases(manager).background.clock;
    let options = ResolvedOptions::new(options, DEFAULT_TTL, None, &Key::from("k")).unwrap();
    let now = clock.now();
    let new = NewLease {
        claim: claim("token"),
        fence: Fence::from(1),
        deadline: deadline(now, options.lease.ttl),
        next_renewal: next_renewal(now, &options.lease),
        granted_at: now,
        hand_offs: HandOffBudget::NONE,
    };
    let context = Arc::clone(&manager.context);
    Arc::new(LeaseInner::new(
        new,
        options.lease,
        context,
        clock,
        Telemetry::capture(false),
    ))
}

pub(crate) fn claim(token: &str) -> Claim {
    Claim {
        keys: Key::from("k").into(),
        value: OwnerToken::for_test(token.bytes().fold(0, |sum, byte| sum * 256 + u128::from(byte)), "owner"),
        is_contended: false,
    }
}

/// Waits for the scripted reply, or for the timeout.
async fn reply<T>(scripted: Option<Reply<T>>, timeout: Duration) -> Result<T, BackendError> {
    match scripted {
        Some((after, reply)) if after <= timeout => {
            sleep(after).await;
            reply
        }
        Some(_) | None => {
            sleep(timeout).await;
            unknown()
        }
    }
}

impl Backend for MockBackend {
    fn acquire<'a>(
        &'a self,
        claim: &'a Claim,
        _request: &'a AcquireRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Acquired, BackendError>> {
        self.record(Request::Acquire(claim.value.text()));
        let scripted = self.acquires.lock().unwrap().pop_front();
        Box::pin(reply(scripted, timeout))
    }

    fn renew<'a>(
        &'a self,
        claims: &'a [(&'a Claim, Duration)],
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<Result<Renewed, BackendError>>> {
        self.renewed.lock().unwrap().push((claims.len(), timeout));
        self.renewed_at.lock().unwrap().push(Instant::now());
        let delay = *self.renewal_takes.lock().unwrap();
        Box::pin(async move {
            sleep(delay).await;
            claims.iter().map(|_| Ok(Renewed::Extended)).collect()
        })
    }

    fn release<'a>(
        &'a self,
        _claim: &'a Claim,
        after_release: AfterRelease,
        _ttl: Duration,
    ) -> BoxFuture<'a, Result<Released, BackendError>> {
        self.record(Request::Release(after_release));
        let scripted = self.releases.lock().unwrap().pop_front();
        Box::pin(reply(scripted, Duration::from_secs(1)))
    }

    fn inspect<'a>(
        &'a self,
        _name: &'a str,
        _within: Duration,
    ) -> BoxFuture<'a, Result<Option<HeldLock>, BackendError>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    fn list(&self, _prefix: &str) -> BoxStream<'static, Result<Vec<HeldLock>, BackendError>> {
        Box::pin(futures_util::stream::empty())
    }

    fn force_release<'a>(
        &'a self,
        _name: &'a str,
        _by: &'a str,
        _only: Option<&'a str>,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<bool, BackendError>> {
        Box::pin(std::future::ready(Ok(false)))
    }

    fn released_by<'a>(&'a self, _claim: &'a Claim) -> BoxFuture<'a, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    #[cfg(feature = "queue")]
    fn load_result<'a>(
        &'a self,
        _name: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Option<String>, BackendError>> {
        let scripted = self.results.lock().unwrap().pop_front();
        Box::pin(reply(scripted, timeout))
    }

    fn data_loss_epoch(&self) -> Option<watch::Receiver<u64>> {
        assert!(!self.takes_panic(), "the test wants it");
        Some(self.data_loss.subscribe())
    }

    fn subscribe(&self, _to: SubscribeTo<'_>) -> Box<dyn Subscription> {
        Box::new(Silent)
    }
}

struct Silent;

impl Subscription for Silent {
    fn ready(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn notified(&mut self) -> BoxFuture<'_, Notification> {
        Box::pin(std::future::pending())
    }
}
