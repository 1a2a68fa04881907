//! Slots limit how many bodies a worker runs at a time.

use std::sync::Arc;

use tokio::sync::{Mutex, Notify, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};

use crate::backend::jobs::LeasedJob;

pub(super) struct Slots {
    /// It is fair, so a job that waits for a slot gets one before any poll does.
    free: Arc<Semaphore>,
    /// Notified when a job gives up its slot.
    freed: Arc<Notify>,
    /// Locked while a job runs that may have crashed a worker. If two such jobs ran together, a
    /// crash caused by one would also use up an attempt of the other.
    suspect: Arc<Mutex<()>>,
}

/// A slot that a poll keeps for the job that it may lease.
pub(super) type Reserved = OwnedSemaphorePermit;

/// A job's right to run its body.
pub(super) struct Slot {
    _permit: OwnedSemaphorePermit,
    _only_suspect: Option<OwnedMutexGuard<()>>,
    /// Declared last, so that the slot is free when the worker wakes up.
    _freed: NotifyOnDrop,
}

struct NotifyOnDrop(Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Slots {
    pub(super) fn new(concurrency: usize) -> Self {
        Self {
            free: Arc::new(Semaphore::new(concurrency.min(Semaphore::MAX_PERMITS))),
            freed: Arc::default(),
            suspect: Arc::default(),
        }
    }

    pub(super) fn available(&self) -> usize {
        self.free.available_permits()
    }

    /// Cancel safe.
    pub(super) async fn freed(&self) {
        self.freed.notified().await;
    }

    pub(super) fn reserve(&self, most: usize) -> Vec<Reserved> {
        (0..most)
            .map_while(|_| Arc::clone(&self.free).try_acquire_owned().ok())
            .collect()
    }

    /// Returns `None` if `job` is suspect, and another such job has a slot.
    pub(super) fn assign(&self, reserved: Reserved, job: &LeasedJob) -> Option<Slot> {
        let only_suspect = job.is_suspect.then(|| Arc::clone(&self.suspect).try_lock_owned());
        Some(Slot {
            _permit: reserved,
            _only_suspect: only_suspect.transpose().ok()?,
            _freed: NotifyOnDrop(Arc::clone(&self.freed)),
        })
    }

    /// Waits for a free slot, and [assigns](Self::assign) it. Cancel safe.
    pub(super) async fn acquire(&self, job: &LeasedJob) -> Option<Slot> {
        self.assign(Arc::clone(&self.free).acquire_owned().await.ok()?, job)
    }
}
