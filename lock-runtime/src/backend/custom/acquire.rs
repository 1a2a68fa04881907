//! Acquires a lock in a store.
//!
//! A key has one acquire in flight at a time. The others wait for it, and then share the refusal of
//! the next one. So a crowd of callers costs the store two requests, not one each.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Shared;
use super::client::{limited, no_reply, panicked};
use super::key_state::{KeyState, Refusal};
use super::release::Release;
use crate::backend::release_retries::LateRequest;
use crate::backend::{AcquireRequest, Acquired, AfterRelease, Applied, BackendResult, Claim, Fences, Released};
use crate::background::latency::STALL_TIMEOUT;
use crate::background::runtime::Deadline;
use crate::fence::Fence;
use crate::store::Ownership;

type Task = JoinHandle<BackendResult<Option<Fence>>>;

pub(super) async fn acquire(
    shared: &Arc<Shared>,
    claim: &Claim,
    request: &AcquireRequest,
    timeout: Duration,
) -> BackendResult<Acquired> {
    let (background, key) = (shared.client.background()?, shared.keys.get(claim.name()));
    let is_waiter = request.queue.is_some();
    if is_waiter && !request.is_repeated() && key.turn.lock().is_paused(background.clock.now()) {
        return Ok(Acquired::Busy(None));
    }
    let acquire = Arc::new(Acquire {
        shared: Arc::clone(shared),
        arrived_after: key.acquires.load(Ordering::Acquire),
        key,
        token: claim.value.text().into(),
        ttl: request.ttl,
        timeout,
        stall_timeout: background.latency.at_least(STALL_TIMEOUT.1),
        is_repeated: request.is_repeated(),
        is_decided: AtomicBool::new(false),
    });
    let mut guard = CleanupGuard {
        acquire: &acquire,
        task: None,
        must_release: true,
    };
    let task = guard
        .task
        .insert(shared.client.thread.spawn(Arc::clone(&acquire).run()));
    let joined = Deadline::after(&background, timeout).limit(task).await;
    let joined = joined.map_err(|_| no_reply())?;
    guard.task = None;
    let reply = joined.map_err(panicked).and_then(|reply| reply);
    guard.must_release = !matches!(reply, Ok(Some(_))) && acquire.may_hold(&reply);
    match (reply?, is_waiter) {
        (Some(fence), _) => {
            if is_waiter {
                acquire.key.turn.lock().record_grant_to_waiter(background.clock.now());
            }
            Ok(Acquired::granted(Fences::one(fence)))
        }
        (None, true) => {
            acquire.key.refused.notify_one();
            Ok(Acquired::Busy(None))
        }
        (None, false) => Ok(Acquired::Busy(None)),
    }
}

/// One acquire, shared by its caller and its task on the store's thread.
struct Acquire {
    shared: Arc<Shared>,
    key: Arc<KeyState>,
    /// How many acquires of the key had begun before this one arrived. Their replies may be stale.
    arrived_after: u64,
    token: Arc<str>,
    ttl: Duration,
    timeout: Duration,
    /// After this long, others stop waiting for this acquire, because its reply may be lost.
    stall_timeout: Duration,
    /// The token already holds the lock, and needs another ttl.
    is_repeated: bool,
    /// Set by the task when it sends the token, or by the caller when it gives up. Whoever is first
    /// decides whether the store sees the token.
    is_decided: AtomicBool,
}

impl Acquire {
    async fn run(self: Arc<Self>) -> BackendResult<Option<Fence>> {
        let mut last_refusal = self.key.last_refusal.lock().await;
        if let Some(refusal) = &*last_refusal
            && refusal.number > self.arrived_after
            && !self.is_repeated
        {
            return refusal
                .error
                .as_ref()
                .map_or(Ok(None), |error| Err(error.without_source()));
        }
        let number = self.key.acquires.fetch_add(1, Ordering::AcqRel) + 1;
        let mut request = pin!(self.request(number));
        let Ok(reply) = tokio::time::timeout(self.stall_timeout, request.as_mut()).await else {
            drop(last_refusal);
            return request.await;
        };
        if !matches!(reply, Ok(Some(_))) {
            let error = reply.as_ref().err().map(|error| error.without_source());
            *last_refusal = Some(Refusal { number, error });
        }
        reply
    }

    async fn request(&self, number: u64) -> BackendResult<Option<Fence>> {
        let (store, name) = (&self.shared.client.store, &self.key.name);
        self.shared.finish_releases(&self.key).await?;
        let _permit = self.shared.acquire_permits.acquire().await;
        if self.is_decided.swap(true, Ordering::AcqRel) {
            return Err(no_reply());
        }
        let sent = Instant::now();
        let mut fence = limited(self.timeout, store.try_acquire(name, &self.token, self.ttl)).await?;
        if let Ok(background) = self.shared.client.background() {
            background.latency.record(sent.elapsed());
        }
        // A repeated `try_acquire` need not set the ttl.
        if self.is_repeated
            && fence.is_some()
            && limited(self.timeout, store.renew(name, &self.token, self.ttl)).await? != Ownership::Held
        {
            fence = None;
        }
        match fence {
            Some(_) => self.key.turn.lock().record_grant(),
            None => self.key.turn.lock().record_refusal(number),
        }
        Ok(fence)
    }

    /// Returns true if the token may hold the lock, or still get it, after this reply of the task.
    fn may_hold(&self, reply: &BackendResult<Option<Fence>>) -> bool {
        let was_sent = self.is_decided.load(Ordering::Acquire);
        match reply {
            Ok(fence) => fence.is_some(),
            Err(error) => self.is_repeated || (was_sent && error.applied == Applied::Unknown),
        }
    }
}

/// When dropped, releases in the background whatever the acquire may have locked.
struct CleanupGuard<'a> {
    acquire: &'a Arc<Acquire>,
    /// The task, until its reply has been received.
    task: Option<Task>,
    must_release: bool,
}

impl Drop for CleanupGuard<'_> {
    fn drop(&mut self) {
        let acquire = self.acquire;
        if !self.must_release {
            return;
        }
        let mut task = self.task.take();
        if let Some(unsent) = task.take_if(|_| !acquire.is_decided.swap(true, Ordering::AcqRel)) {
            unsent.abort();
            if !acquire.is_repeated {
                return;
            }
        }
        let release = Release::begin(&acquire.shared, Arc::clone(&acquire.key), Arc::clone(&acquire.token));
        let late = match task {
            Some(task) => LateRequest::Before(Box::pin(release_after(task, Arc::clone(acquire), Arc::clone(&release)))),
            None => {
                release.record_failure();
                LateRequest::Possible
            }
        };
        acquire.shared.releases.give_up(acquire.ttl, late, release.sender());
    }
}

/// Waits for the reply to an acquire whose caller has gone, and releases the lock if it was
/// granted. After an error, the release is repeated for as long as a late grant is likely.
async fn release_after(mut task: Task, acquire: Arc<Acquire>, release: Arc<Release>) -> BackendResult<Released> {
    match acquire.shared.client.reply(&mut task, acquire.stall_timeout).await {
        Ok(Some(_)) => release.send(AfterRelease::Nothing, acquire.stall_timeout).await,
        reply if !acquire.may_hold(&reply) => Ok(Released::Missing),
        _ => {
            release.record_failure();
            Err(no_reply())
        }
    }
}
