//! One caller of this process that waits for a lock, and its result.

use std::borrow::Cow;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Poll, Waker};

use crate::acquire::waiters::queue_name;
use crate::background::clock::BootInstant;
use crate::error::LockError;
use crate::holder::StoredLock;
use crate::key::{Key, Keys};
use crate::lease::keeper::LeaseKeeper;
use crate::lease::lease_owner::LeaseOwner;
use crate::lease::state::NewLease;
use crate::options::ResolvedOptions;
use crate::telemetry::Telemetry;

pub(crate) struct Waiter {
    pub(crate) keys: Keys,
    /// See [`queue_name`]. `None`: the name of the lock.
    queue_name: Option<String>,
    pub(crate) options: ResolvedOptions,
    /// The index of the key that was taken at the caller's own request.
    pub(crate) busy_key: OnceLock<usize>,
    telemetry: Telemetry,
    started: BootInstant,
    /// The wait is over, and the caller waits only for a last reply.
    overdue: AtomicBool,
    /// A std mutex, held for a few instructions.
    state: Mutex<WaiterState>,
}

enum WaiterState {
    Waiting(Option<Waker>),
    Finished(Result<LeaseOwner, LockError>),
    /// The caller has taken its result, or has given up.
    Taken,
}

impl Waiter {
    pub(crate) fn new(keys: Keys, options: ResolvedOptions, telemetry: Telemetry, started: BootInstant) -> Self {
        let queue_name = match queue_name(&keys, options.mode) {
            Cow::Borrowed(_) => None,
            Cow::Owned(name) => Some(name),
        };
        Self {
            keys,
            queue_name,
            options,
            busy_key: OnceLock::new(),
            telemetry,
            started,
            overdue: AtomicBool::new(false),
            state: Mutex::new(WaiterState::Waiting(None)),
        }
    }

    /// The first key, for errors.
    pub(crate) fn key(&self) -> &Key {
        self.keys.first()
    }

    pub(crate) fn queue_name(&self) -> &str {
        self.queue_name.as_deref().unwrap_or(self.key().name())
    }

    /// Returns true if nobody else may hold the lock at the same time, and it is one lock.
    pub(crate) fn is_plain(&self) -> bool {
        self.queue_name.is_none()
    }

    fn state(&self) -> MutexGuard<'_, WaiterState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.overdue.load(Ordering::Acquire)
    }

    pub(crate) fn started(&self) -> BootInstant {
        self.started
    }

    /// Makes the error of a wait that ended while `holder` had the lock. `None`: the holder is unknown.
    pub(crate) fn conflict_error(&self, now: BootInstant, holder: Option<StoredLock>) -> LockError {
        LockError::conflict(&self.keys, now.since(self.started), holder)
    }

    pub(crate) fn shut_down_error(&self) -> LockError {
        LockError::ShutDown {
            key: Some(self.key().clone()),
        }
    }

    /// Waits for the result. Cancel safe: the result stays until it is taken.
    pub(crate) async fn outcome(&self) -> Result<LeaseOwner, LockError> {
        poll_fn(|context| {
            let mut state = self.state();
            let before = match &mut *state {
                WaiterState::Waiting(Some(waker)) if waker.will_wake(context.waker()) => None,
                WaiterState::Waiting(waker) => waker.replace(context.waker().clone()),
                WaiterState::Finished(_) => match std::mem::replace(&mut *state, WaiterState::Taken) {
                    WaiterState::Finished(outcome) => return Poll::Ready(outcome),
                    WaiterState::Waiting(_) | WaiterState::Taken => None,
                },
                // Polled after it was ready, which `.await` never does.
                WaiterState::Taken => None,
            };
            drop(state);
            // Dropped without the mutex, because the drop of a waker runs an executor's code.
            drop(before);
            Poll::Pending
        })
        .await
    }

    /// Makes the lease of a grant, and wakes the caller. If the caller has given up, the lease is released at once.
    pub(crate) fn grant(&self, grant: NewLease, keeper: Arc<LeaseKeeper>) {
        let waited = || grant.granted_at.since(self.started);
        let telemetry = self
            .telemetry
            .granted(self.key(), &keeper.shared.owner, grant.fence, waited);
        let options = &self.options;
        let owner = LeaseOwner::start(keeper, grant, options.lease, options.caller, telemetry);
        self.finish(owner.ok_or_else(|| self.shut_down_error()));
    }

    /// Stores the result, and wakes the caller.
    pub(crate) fn finish(&self, outcome: Result<LeaseOwner, LockError>) {
        let mut state = self.state();
        let waker = match &mut *state {
            WaiterState::Waiting(waker) => {
                let waker = waker.take();
                *state = WaiterState::Finished(outcome);
                waker
            }
            WaiterState::Finished(_) | WaiterState::Taken => {
                drop(state);
                // The caller has given up. The drop releases the lease, or hands it to the next waiter.
                return drop(outcome);
            }
        };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Gives up. Returns true if there was no result yet. A result is dropped, which releases its lease.
    pub(crate) fn cancel(&self) -> bool {
        let was = std::mem::replace(&mut *self.state(), WaiterState::Taken);
        matches!(was, WaiterState::Waiting(_))
    }

    /// Records that the wait is over, and that the caller waits only for a last reply.
    pub(crate) fn mark_overdue(&self) {
        self.overdue.store(true, Ordering::Release);
    }

    /// Returns when the caller has waited long enough for a backend that has not replied since `silent`.
    pub(crate) fn backend_deadline(&self, silent: BootInstant) -> BootInstant {
        silent
            .max(self.started)
            .plus(self.options.wait.backend.unwrap_or_default())
    }

    /// Returns when the wait for another holder is over.
    pub(crate) fn deadline(&self) -> BootInstant {
        self.started.plus(self.options.wait.holder.unwrap_or_default())
    }
}
