//! A caller in this process that waits for a lock, and the outcome of that wait.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::oneshot;

use crate::acquire::wait_queues::queue_name;
use crate::background::clock::BootInstant;
use crate::error::LockError;
use crate::holder::StoredLock;
use crate::key::{Key, Keys};
use crate::lease::active_leases::ActiveLeases;
use crate::lease::handle::LeaseHandle;
use crate::lease::state::NewLease;
use crate::mutex::Mutex;
use crate::options::ResolvedOptions;
use crate::telemetry::Telemetry;

pub(crate) struct Waiter {
    pub(crate) keys: Keys,
    /// The name of this caller's wait queue. `None` for an exclusive lock on a single key, whose
    /// queue is named after the lock.
    queue_name: Option<String>,
    pub(crate) options: ResolvedOptions,
    /// The index in `keys` of the lock that was held when the caller made its first attempt.
    pub(crate) busy_key: OnceLock<usize>,
    pub(crate) telemetry: Telemetry,
    /// When the call started. Its timeouts count from here.
    pub(crate) started: BootInstant,
    /// The time that sets the caller's position in wait queues. It is later than `started` only if
    /// the caller has rejoined.
    pub(crate) arrived: BootInstant,
    /// The caller has timed out, and only waits for the reply to its final attempt.
    overdue: AtomicBool,
    /// True while the caller is in its wait queue. Changed only under the queues' mutex.
    queued: AtomicBool,
    result: Mutex<Option<oneshot::Sender<Outcome>>>,
}

pub(crate) type Outcome = Result<LeaseHandle, LockError>;

impl Waiter {
    /// Creates a waiter and the receiver for its outcome. If the receiver is dropped while it
    /// contains a lease, that lease is released.
    #[inline]
    pub(crate) fn new(
        keys: Keys,
        options: &ResolvedOptions,
        telemetry: Telemetry,
        started: BootInstant,
        arrived: BootInstant,
    ) -> (Arc<Self>, oneshot::Receiver<Outcome>) {
        let (sender, receiver) = oneshot::channel();
        let queue_name = match queue_name(&keys, options.mode) {
            Cow::Borrowed(_) => None,
            Cow::Owned(name) => Some(name),
        };
        let waiter = Arc::new(Self {
            keys,
            queue_name,
            options: *options,
            busy_key: OnceLock::new(),
            telemetry,
            started,
            arrived,
            overdue: AtomicBool::new(false),
            queued: AtomicBool::new(false),
            result: Mutex::new(Some(sender)),
        });
        (waiter, receiver)
    }

    pub(crate) fn key(&self) -> &Key {
        self.keys.first()
    }

    pub(crate) fn queue_name(&self) -> &str {
        self.queue_name.as_deref().unwrap_or(self.key().name())
    }

    /// Returns true for an exclusive lock on a single key.
    pub(crate) fn is_plain(&self) -> bool {
        self.queue_name.is_none()
    }

    /// Returns true if the call started before the grant's fencing token was issued. Since then,
    /// the server may have lost the lock and granted it with a larger token. A later call may have
    /// seen that token, so it must not get the smaller one.
    pub(crate) fn may_use_grant(&self, issued_after: BootInstant) -> bool {
        self.started <= issued_after
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.overdue.load(Ordering::Acquire)
    }

    pub(super) fn is_queued(&self) -> bool {
        self.queued.load(Ordering::Acquire)
    }

    pub(super) fn set_queued(&self, queued: bool) {
        self.queued.store(queued, Ordering::Release);
    }

    pub(crate) fn conflict_error(&self, now: BootInstant, holder: Option<StoredLock>) -> LockError {
        LockError::held_by(&self.keys, now.since(self.started), holder)
    }

    pub(crate) fn shut_down_error(&self) -> LockError {
        super::shut_down_error(self.key())
    }

    pub(crate) fn backend_error(&self, reason: impl Into<String>) -> LockError {
        LockError::backend(Some(self.key().clone()), reason, None)
    }

    /// Starts the lease and wakes the caller. If the caller was cancelled, the lease is released
    /// immediately.
    pub(crate) fn grant(&self, grant: NewLease, active_leases: &Arc<ActiveLeases>) {
        let handle = LeaseHandle::start(active_leases, grant, &self.options, &self.telemetry, self.started);
        self.finish(handle.ok_or_else(|| self.shut_down_error()));
    }

    pub(crate) fn finish(&self, outcome: Outcome) {
        let sender = self.result.lock().take();
        // If the caller was cancelled, `send` fails. Dropping its error releases or hands off the
        // undelivered lease.
        drop(sender.map(|sender| sender.send(outcome)));
    }

    pub(crate) fn mark_overdue(&self) {
        self.overdue.store(true, Ordering::Release);
    }

    /// Returns when the caller stops waiting for an unavailable backend. `silent` is the time at
    /// which the backend stopped replying.
    pub(crate) fn backend_deadline(&self, silent: BootInstant) -> BootInstant {
        silent
            .max(self.started)
            .plus(self.options.wait.backend.unwrap_or_default())
    }

    pub(crate) fn deadline(&self) -> BootInstant {
        self.started.plus(self.options.wait.holder.unwrap_or_default())
    }
}
