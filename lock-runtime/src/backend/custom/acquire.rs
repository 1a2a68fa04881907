//! Acquires a lock in a custom store.
//!
//! Only one acquire request per key is in flight. Callers that arrive during that request wait for
//! it to finish. One of them then sends a new request. If the store refuses it, the others return
//! the same refusal without sending their own.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;

use super::Shared;
use super::client::{no_reply, panicked};
use super::key_state::{KeyState, Refusal};
use super::release::Release;
use crate::backend::release_retries::LateRequest;
use crate::backend::{
    AcquireRequest, Acquired, AfterRelease, Applied, BackendResult, Claim, Fences, Released, StoredLock, deadline,
};
use crate::background::latency::STALL_TIMEOUT;
use crate::background::runtime::{Deadline, Elapsed};
use crate::fence::Fence;
use crate::store::Ownership;

const MAX_RECENT_KEYS: usize = 256;
/// How long an acquire may keep its permit from `acquire_permits` while it waits for the store
/// (longer on a slow store). It then continues without the permit. Otherwise hanging acquires could
/// use up all permits, and block the acquires of all other keys.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(250);

type Task = JoinHandle<BackendResult<Option<Fence>>>;

pub(super) async fn acquire(
    shared: &Arc<Shared>,
    claim: &Claim,
    request: &AcquireRequest,
    timeout: Duration,
) -> BackendResult<Acquired> {
    let (background, key) = (shared.client.background()?, shared.keys.get(claim.name()));
    let requested = background.clock.now();
    let pause = key.turn.lock().pause_left(request, requested);
    if pause.is_some() && !request.is_repeated() {
        return Ok(Acquired::Busy(Some(StoredLock::unknown(pause))));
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
    let task = shared.client.thread.spawn(Arc::clone(&acquire).run());
    let task = guard.task.insert(task);
    let joined = Deadline::after(&background, timeout).limit(task).await;
    let joined = joined.map_err(|_| no_reply())?;
    guard.task = None;
    let reply = joined.map_err(panicked).and_then(|reply| reply);
    guard.must_release = !matches!(reply, Ok(Some(_))) && acquire.may_hold(&reply);
    let key = &acquire.key;
    let Some(fence) = reply? else {
        if request.queue.is_some() {
            key.record_refusal_of(claim.value.token);
            key.refused.notify_one();
        }
        return Ok(Acquired::Busy(Some(StoredLock::unknown(None))));
    };
    key.turn.lock().record_grant(request, requested);
    let mut recent_keys = shared.recent_keys.lock();
    recent_keys.truncate(MAX_RECENT_KEYS - 1);
    recent_keys.push_front(Arc::clone(key));
    Ok(Acquired::granted(Fences::one(fence)))
}

/// One acquire, shared by its caller and its task on the store's thread.
struct Acquire {
    shared: Arc<Shared>,
    key: Arc<KeyState>,
    /// How many acquires of the key had begun when this one arrived. Instead of calling the store,
    /// this acquire may reuse another acquire's refusal, but only if that acquire has a higher
    /// number. An older refusal may be out of date.
    arrived_after: u64,
    token: Arc<str>,
    ttl: Duration,
    timeout: Duration,
    /// How long this acquire may block other acquires of the same key.
    stall_timeout: Duration,
    /// True if `token` already holds the lock, so this acquire only resets the ttl.
    is_repeated: bool,
    /// Set by the task just before it calls the store, or by the caller when it gives up. If the
    /// caller is first, the task sends nothing.
    is_decided: AtomicBool,
}

impl Acquire {
    async fn run(self: Arc<Self>) -> BackendResult<Option<Fence>> {
        let last_refusal = self.key.last_refusal.lock().await;
        if let Some(refusal) = &*last_refusal
            && refusal.number > self.arrived_after
            && !self.is_repeated
        {
            let error = refusal.error.as_ref();
            return error.map_or(Ok(None), |error| Err(error.without_source()));
        }
        let number = self.key.acquires.fetch_add(1, Ordering::AcqRel) + 1;
        let (reply, last_refusal) = holding_for(self.stall_timeout, last_refusal, self.request(number)).await;
        if let Some(mut last_refusal) = last_refusal.filter(|_| !matches!(reply, Ok(Some(_)))) {
            let error = reply.as_ref().err().map(|error| error.without_source());
            *last_refusal = Some(Refusal { number, error });
        }
        reply
    }

    async fn request(&self, number: u64) -> BackendResult<Option<Fence>> {
        let (client, name) = (&self.shared.client, &self.key.name);
        self.shared.finish_releases(&self.key, self.stall_timeout).await?;
        let permit = self.shared.acquire_permits.acquire().await;
        let permit_timeout = client.background()?.latency.at_least(PERMIT_TIMEOUT);
        if self.is_decided.swap(true, Ordering::AcqRel) {
            return Err(no_reply());
        }
        let request = client.call(self.timeout, client.store.try_acquire(name, &self.token, self.ttl));
        let mut fence = holding_for(permit_timeout, permit, request).await.0?;
        // `is_repeated` means that this token already holds the lock, and acquires it again only to
        // reset the ttl. A store may accept that `try_acquire` without resetting the ttl, so call
        // `renew` too.
        if self.is_repeated && fence.is_some() {
            let renew = client.store.renew(name, &self.token, self.ttl);
            if client.call(self.timeout, renew).await? != Ownership::Held {
                fence = None;
            }
        }
        if fence.is_none() {
            self.key.turn.lock().record_refusal(number);
        }
        Ok(fence)
    }

    fn begin_release(&self) -> Arc<Release> {
        Release::begin(&self.shared, Arc::clone(&self.key), Arc::clone(&self.token))
    }

    /// Returns true if, given `reply`, this acquire may hold the lock or may still get it.
    fn may_hold(&self, reply: &BackendResult<Option<Fence>>) -> bool {
        let was_sent = self.is_decided.load(Ordering::Acquire);
        match reply {
            Ok(fence) => fence.is_some(),
            Err(error) => self.is_repeated || (was_sent && error.applied == Applied::Unknown),
        }
    }
}

/// Awaits `future`, and keeps `guard` for at most `time`. Returns the future's output, and also the
/// guard if the future finished within `time`. A slower future still runs to completion, after the
/// guard is dropped.
async fn holding_for<G, T>(time: Duration, guard: G, future: impl Future<Output = T>) -> (T, Option<G>) {
    let mut future = pin!(future);
    if let Ok(output) = tokio::time::timeout(time, future.as_mut()).await {
        return (output, Some(guard));
    }
    drop(guard);
    (future.await, None)
}

/// When dropped, releases in the background whatever the acquire may have locked.
struct CleanupGuard<'a> {
    acquire: &'a Arc<Acquire>,
    /// The spawned acquire. `None` once it has returned its reply.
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
        let release = acquire.begin_release();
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

/// Waits for the reply to a cancelled acquire, and releases the lock if it was granted. Returns an
/// error if the lock may still be held, so that the release is retried.
async fn release_after(mut task: Task, acquire: Arc<Acquire>, release: Arc<Release>) -> BackendResult<Released> {
    let shared = &acquire.shared;
    let deadline = deadline(&shared.client.runtime, acquire.stall_timeout)?;
    match deadline.limit(&mut task).await {
        Ok(Ok(Ok(Some(_)))) => return release.send(AfterRelease::Nothing, acquire.stall_timeout).await,
        Ok(Ok(reply)) if !acquire.may_hold(&reply) => return Ok(Released::Missing),
        Ok(_) => {}
        // The reply may never come, so stop waiting. The error below makes the caller send a
        // release now. If the acquire is granted after that, `release_late_grant` releases the lock
        // again.
        Err(Elapsed) => {
            let late_release = release_late_grant(task, Arc::clone(&acquire));
            shared.client.thread.spawn(late_release);
        }
    }
    release.record_failure();
    Err(no_reply())
}

async fn release_late_grant(task: Task, acquire: Arc<Acquire>) {
    if let Ok(Ok(Some(_))) = task.await {
        let send = acquire.begin_release().sender();
        acquire.shared.releases.give_up(acquire.ttl, LateRequest::None, send);
    }
}
