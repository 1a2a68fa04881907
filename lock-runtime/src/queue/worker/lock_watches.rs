//! Watches the locks of waiting jobs. When a lock is released or expires, its job becomes due
//! immediately.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::super::store_client::{CALLER_TIMEOUT, JobStoreClient};
use crate::backend::job_store::{FindReply, JobState};
use crate::backend::{BackendErrorKind, BackendResult, REPLY_TIMEOUT, SubscribeTo};
use crate::background::backoff::doubling_delays;
use crate::background::runtime::boxed;
use crate::mutex::Mutex;

const SUBSCRIBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest time between two checks of a watched lock.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A worker's tasks that wait for lock releases, one task for each waiting job. No lock is watched
/// twice, because jobs that need the same lock run in order, and only the first one is watched.
#[derive(Clone)]
pub(super) struct LockWatches(Arc<LockWatchesShared>);

struct LockWatchesShared {
    client: JobStoreClient,
    max_watches: usize,
    closed: AtomicBool,
    tasks: Mutex<HashMap<Uuid, Option<AbortHandle>>>,
}

impl LockWatches {
    pub(super) fn new(client: JobStoreClient, max_watches: usize) -> Self {
        Self(Arc::new(LockWatchesShared {
            client,
            max_watches,
            closed: AtomicBool::new(false),
            tasks: Mutex::default(),
        }))
    }

    /// Starts watching the lock of the job `id` after `delay`, unless the worker already watches
    /// too many locks. Must be called in a tokio runtime.
    pub(super) fn watch(&self, id: Uuid, group: &str, delay: Duration) {
        {
            let mut tasks = self.0.tasks.lock();
            let closed = self.0.closed.load(Ordering::Acquire);
            if closed || tasks.len() >= self.0.max_watches || tasks.contains_key(&id) {
                return;
            }
            tasks.insert(id, None);
        }
        let name = format!("{}{group}", self.0.client.context().namespace);
        let watched = WatchedLock {
            watches: Arc::clone(&self.0),
            id,
        };
        // Spawn without holding the mutex: a runtime that has shut down drops the task immediately,
        // and `WatchedLock::drop` locks the mutex.
        let watching = tokio::spawn(boxed(async move {
            sleep(delay).await;
            let mut delays = doubling_delays();
            while let Err(failure) = make_due_when_free(&watched, &name).await {
                if failure.kind != BackendErrorKind::Transient {
                    tracing::debug!(
                        reason = failure.reason,
                        "could not watch a lock for its release; its jobs will be retried at their scheduled time instead of as soon as it is free"
                    );
                    return;
                }
                watched.watches.client.record_failure(&failure);
                sleep(delays.next().unwrap_or(REPLY_TIMEOUT)).await;
            }
        }));
        match self.0.tasks.lock().get_mut(&id) {
            Some(task) => *task = Some(watching.abort_handle()),
            // The entry was removed during the spawn: the task has already finished, or the worker
            // is stopping.
            None => watching.abort(),
        }
    }

    pub(super) fn end_with(&self) -> EndAllWatches {
        EndAllWatches(self.clone())
    }
}

pub(super) struct EndAllWatches(LockWatches);

impl Drop for EndAllWatches {
    fn drop(&mut self) {
        let watches = &self.0.0;
        watches.closed.store(true, Ordering::Release);
        let tasks: Vec<_> = watches.tasks.lock().drain().filter_map(|(_, task)| task).collect();
        tasks.iter().for_each(AbortHandle::abort);
    }
}

struct WatchedLock {
    watches: Arc<LockWatchesShared>,
    id: Uuid,
}

impl Drop for WatchedLock {
    fn drop(&mut self) {
        self.watches.tasks.lock().remove(&self.id);
    }
}

/// Waits until the lock `name` is free, and then lets workers start the watched job ahead of its
/// scheduled time. Returns early if the job is no longer waiting.
async fn make_due_when_free(watched: &WatchedLock, name: &str) -> BackendResult<()> {
    let (client, id) = (&watched.watches.client, watched.id);
    let mut subscription = client.backend().subscribe(SubscribeTo::Release(name));
    loop {
        // Subscribe before reading the holder, so that a release right after the read is not
        // missed.
        let _subscribed = timeout(
            client.background().latency.at_least(SUBSCRIBE_TIMEOUT),
            subscription.ready(),
        )
        .await;
        let Some(admin) = &client.context().capabilities.admin else {
            return std::future::pending().await;
        };
        let Some(holder) = admin.inspect(name, REPLY_TIMEOUT).await? else {
            break;
        };
        // The lock may expire instead of being released, so check again when the holder's lease
        // ends. Add 1 ms, because servers count whole milliseconds.
        let expiry = holder
            .lock
            .remaining
            .map(|remaining| remaining + Duration::from_millis(1));
        let check_after = expiry.unwrap_or(MAX_CHECK_INTERVAL).min(MAX_CHECK_INTERVAL);
        let woken = timeout(check_after, subscription.notified()).await;
        if woken.is_err() && check_after == MAX_CHECK_INTERVAL && !is_waiting(client, id).await? {
            return Ok(());
        }
    }
    drop(subscription);
    client
        .request(
            CALLER_TIMEOUT,
            move |store, timeout| store.make_due(id, timeout),
            |()| (),
        )
        .await
}

/// Returns false if the job no longer waits, for example because it was cancelled or another worker
/// ran it.
async fn is_waiting(client: &JobStoreClient, id: Uuid) -> BackendResult<bool> {
    let found = client
        .request(
            CALLER_TIMEOUT,
            move |store, timeout| store.find(id, timeout),
            |found| found,
        )
        .await?;
    Ok(matches!(found, FindReply::Job(record) if matches!(record.state, JobState::Due | JobState::Delayed)))
}
