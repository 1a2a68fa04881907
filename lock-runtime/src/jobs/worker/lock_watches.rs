//! Watches the locks of waiting jobs. When a lock is released or expires, its job becomes due
//! immediately.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::super::client::JobClient;
use crate::backend::jobs::{FindReply, JobState};
use crate::backend::{BackendErrorKind, BackendResult, REPLY_TIMEOUT, SubscribeTo};
use crate::background::backoff::doubling_delays;
use crate::background::runtime::boxed;
use crate::sync::Mutex;

/// The maximum number of locks that a worker watches for a release. Jobs for other locks wait for
/// their next scheduled attempt.
pub(super) const MAX_WATCHED_LOCKS: usize = 1_000;
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest time between two checks of a watched lock.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A worker's tasks that wait for lock releases. Each lock has at most one task, for the first job
/// that waits for it.
pub(super) struct LockWatches {
    client: JobClient,
    /// Cancelled when the worker stops. That ends all tasks.
    stopped: CancellationToken,
    /// The ids of the jobs whose lock is being watched by one of the tasks.
    watched: Mutex<HashSet<Uuid>>,
}

impl LockWatches {
    pub(super) fn new(client: JobClient, stopped: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            client,
            stopped,
            watched: Mutex::default(),
        })
    }

    /// Starts watching the lock of the job `id` after `delay`, unless the worker already watches
    /// too many locks. Must be called in a tokio runtime.
    pub(super) fn watch(self: &Arc<Self>, id: Uuid, group: &str, delay: Duration) {
        {
            let mut watched = self.watched.lock();
            if self.stopped.is_cancelled() || watched.len() >= MAX_WATCHED_LOCKS || !watched.insert(id) {
                return;
            }
        }
        let name = format!("{}{group}", self.client.context.namespace);
        let watches = Arc::clone(self);
        let watched = WatchedLock { watches, id };
        // Spawn without holding the mutex: a runtime that has shut down drops the task immediately,
        // and `WatchedLock::drop` locks the mutex.
        tokio::spawn(boxed(async move {
            tokio::select! {
                biased;
                () = watched.watches.stopped.cancelled() => {}
                () = watched.run(&name, delay) => {}
            }
        }));
    }
}

struct WatchedLock {
    watches: Arc<LockWatches>,
    id: Uuid,
}

impl WatchedLock {
    async fn run(&self, name: &str, delay: Duration) {
        sleep(delay).await;
        let mut delays = doubling_delays();
        while let Err(failure) = make_due_when_free(&self.watches.client, self.id, name).await {
            if failure.kind != BackendErrorKind::Transient {
                tracing::debug!(
                    reason = failure.reason,
                    "could not watch a lock for its release; waiting jobs will be retried on schedule, not as soon as \
                     the lock is free"
                );
                return;
            }
            self.watches.client.record_failure(&failure);
            sleep(delays.next().unwrap_or(REPLY_TIMEOUT)).await;
        }
    }
}

impl Drop for WatchedLock {
    fn drop(&mut self) {
        self.watches.watched.lock().remove(&self.id);
    }
}

/// Waits until the lock `name` is free, and then lets workers start the job `id` ahead of its
/// scheduled time. Returns early if the job is no longer waiting.
async fn make_due_when_free(client: &JobClient, id: Uuid, name: &str) -> BackendResult<()> {
    let mut subscription = client.context.backend.subscribe(SubscribeTo::Release(name));
    loop {
        // Subscribe before reading the holder, so that a release right after the read is not
        // missed.
        let limit = client.background.latency.at_least(SUBSCRIBE_TIMEOUT);
        let _subscribed = timeout(limit, subscription.ready()).await;
        let Some(admin) = &client.context.capabilities.admin else {
            return std::future::pending().await;
        };
        let Some(holder) = admin.inspect(name, REPLY_TIMEOUT).await? else {
            break;
        };
        // The lock may expire instead of being released, so check again when the holder's lease
        // ends. Add 1 ms, because servers count whole milliseconds.
        let remaining = holder.lock.remaining.unwrap_or(MAX_CHECK_INTERVAL);
        let check_after = (remaining + Duration::from_millis(1)).min(MAX_CHECK_INTERVAL);
        let woken = timeout(check_after, subscription.notified()).await;
        if woken.is_err() && check_after == MAX_CHECK_INTERVAL && !is_waiting(client, id).await? {
            return Ok(());
        }
    }
    drop(subscription);
    client.request(move |store, timeout| store.make_due(id, timeout)).await
}

/// Returns false if the job no longer waits, for example because it was cancelled or another worker
/// ran it.
async fn is_waiting(client: &JobClient, id: Uuid) -> BackendResult<bool> {
    let found = client.request(move |store, timeout| store.find(id, timeout)).await?;
    Ok(matches!(found, FindReply::Job(record) if matches!(record.state, JobState::Due | JobState::Delayed)))
}
