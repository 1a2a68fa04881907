//! Tracks the leases of the locked bodies that enclose the running code. A spawned task or thread
//! does not inherit them, except through [`spawn_blocking`].

use std::any::Any;
use std::cell::RefCell;
use std::sync::Arc;

use tokio::task;

use crate::context::ManagerContext;
use crate::error::LockError;
use crate::key::{Key, Keys};
use crate::lease::Lease;
use crate::lease::handle::LeaseHandle;
use crate::options::{Caller, LockMode};

thread_local! {
    /// Holds the handles of the bodies that are being polled, from outermost to innermost.
    static HELD_LEASES: RefCell<HeldLeases> = const { RefCell::new(HeldLeases::NONE) };
}

tokio::task_local! {
    /// The manager of the worker whose job runs here. This layer cannot name its type.
    pub(crate) static WORKER: Arc<dyn Any + Send + Sync>;
    /// Set while a compensation is polled.
    pub(crate) static COMPENSATING: ();
}

/// The leases of the bodies that this thread is polling. `handles[i]` and `tasks[i]` describe the
/// same body. A single list of pairs was slower, because it caused a CPU stall (failed store
/// forwarding) in every poll.
struct HeldLeases {
    handles: Vec<LeaseHandle>,
    /// The task in which each body was polled. An executor inside a body (for example a `LocalSet`)
    /// polls other tasks on the same thread. Those tasks must not see the lease.
    tasks: Vec<Option<task::Id>>,
}

impl HeldLeases {
    const NONE: Self = Self {
        handles: Vec::new(),
        tasks: Vec::new(),
    };

    /// Also works in the destructor of another thread-local.
    fn with<T>(read: impl Fn(&Self) -> T) -> T {
        let found = HELD_LEASES.try_with(|held| read(&held.borrow()));
        found.unwrap_or_else(|_| read(&Self::NONE))
    }

    fn push(&mut self, handle: LeaseHandle, task: Option<task::Id>) {
        self.handles.push(handle);
        self.tasks.push(task);
    }

    fn pop(&mut self) -> Option<LeaseHandle> {
        self.tasks.pop();
        self.handles.pop()
    }

    /// Returns the handles of the bodies that `task` is polling, from innermost to outermost.
    fn held_in(&self, task: Option<task::Id>) -> impl Iterator<Item = &LeaseHandle> {
        let both = self.handles.iter().zip(&self.tasks).rev();
        both.take_while(move |(_, polled_in)| **polled_in == task)
            .map(|(handle, _)| handle)
    }
}

/// Returns the lease of the innermost locked body that encloses the caller. That is the body of an
/// annotated function or of [`run`](crate::LockRequest::run). Of several attributes on one
/// function, it is the lowest one's.
///
/// Returns `None` outside such a body. It also returns `None` in a task that the body has spawned
/// and in a `compensate` function, because neither runs as part of the body's future.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let locks = lock_runtime::LockManager::in_memory();
/// let inside = locks.lock("order:7").run(async { lock_runtime::current() }).await?;
/// assert!(inside.is_some());
/// assert!(lock_runtime::current().is_none());
/// # Ok(())
/// # }
/// ```
#[must_use]
pub fn current() -> Option<Lease> {
    HeldLeases::with(|held| held.held_in(task::try_id()).next().map(|handle| handle.lease().clone()))
}

/// Returns the leases of all bodies that enclose the caller, from the innermost to the outermost.
pub(crate) fn surrounding() -> Vec<Lease> {
    surrounding_if(|_| true)
}

pub(crate) fn surrounding_if(is_wanted: fn(&LeaseHandle) -> bool) -> Vec<Lease> {
    HeldLeases::with(|held| {
        let wanted = held.held_in(task::try_id()).filter(|handle| is_wanted(handle));
        let mut leases: Vec<_> = wanted.map(|handle| handle.lease().clone()).collect();
        leases.dedup_by(|one, other| one.is(other));
        leases
    })
}

/// Checks the leases of the bodies that enclose the body of `lease`, if that one is running here.
pub(super) fn check_enclosing(lease: &Lease) -> Result<(), LockError> {
    HeldLeases::with(|held| {
        let is_further_in = |other: &&LeaseHandle| !other.lease().is(lease);
        let enclosing = held.held_in(task::try_id()).skip_while(is_further_in);
        enclosing
            .filter(|it| it.aborts || it.inner().is_stopped())
            .try_for_each(|it| it.lease().check())
    })
}

/// Like [`tokio::task::spawn_blocking`], but keeps the locks of all enclosing bodies held until
/// `work` has ended, even if the locked call is dropped. Their leases are renewed meanwhile, and
/// [`current`] works in `work`. Outside a locked body, this is the same as tokio's function.
///
/// `work` starts at once, so call this inside the body: `run(async { spawn_blocking(work).await
/// })`.
///
/// Nothing can stop `work`. After a lost lease, `max_hold` or the grace period of a shutdown, it
/// continues without the lock, perhaps beside a `compensate`. Call [`Lease::ensure_held`] before
/// a step that cannot be undone. That check also fails once the enclosing leader, schedule or
/// worker has stopped. [`guide::blocking`](crate::guide::blocking) has more.
///
/// ```
/// use lock_runtime::{current, distributed_lock, spawn_blocking};
///
/// #[distributed_lock(key = "report")]
/// async fn render() -> Result<bool, Box<dyn std::error::Error + Send + Sync>> {
///     Ok(spawn_blocking(|| current().is_some_and(|lease| lease.is_held())).await?)
/// }
/// ```
///
/// # Panics
///
/// Panics outside of a tokio runtime.
///
/// # Cancel safety
///
/// If the handle is dropped, `work` continues, and the locks are released when it has ended.
#[track_caller]
pub fn spawn_blocking<F, R>(work: F) -> task::JoinHandle<R>
where
    F: FnOnce() -> R + Send + 'static,
    R: Send + 'static,
{
    /// `handles` go from the innermost body to the outermost.
    fn run_within<R>(mut handles: Vec<LeaseHandle>, work: impl FnOnce() -> R) -> R {
        let mut outermost = handles.pop();
        if outermost.is_none() {
            return work();
        }
        let output = enter(&mut outermost, || run_within(handles, work));
        // A drop would count as a cancellation.
        drop(outermost.and_then(|mut handle| handle.release()));
        output
    }

    let handles = HeldLeases::with(|held| held.held_in(task::try_id()).cloned().collect());
    let (worker, compensating) = (WORKER.try_with(Arc::clone).ok(), COMPENSATING.try_with(|()| ()).ok());
    let run = move || match compensating {
        Some(()) => COMPENSATING.sync_scope((), || run_within(handles, work)),
        None => run_within(handles, work),
    };
    task::spawn_blocking(move || match worker {
        Some(worker) => WORKER.sync_scope(worker, run),
        None => run(),
    })
}

/// Calls `poll` with the lease of `handle` visible to [`current`] and to nested locked calls. The
/// handle is moved into `HELD_LEASES` for that time, and moved back afterwards.
pub(crate) fn enter<T>(handle: &mut Option<LeaseHandle>, poll: impl FnOnce() -> T) -> T {
    /// Moves the handle back even if `poll` panics, so that the lock is released only after the
    /// body is dropped.
    struct LeaveBody<'a>(&'a mut Option<LeaseHandle>);

    impl Drop for LeaveBody<'_> {
        fn drop(&mut self) {
            *self.0 = HELD_LEASES.with_borrow_mut(HeldLeases::pop);
        }
    }

    let Some(entered) = handle.take() else {
        return poll();
    };
    HELD_LEASES.with_borrow_mut(|held| held.push(entered, task::try_id()));
    let _leave_body = LeaveBody(handle);
    poll()
}

/// An enclosing body's lease on a lock that the nested call wants.
pub(crate) enum SurroundingLease {
    /// The lease holds everything that the call wants, so the call can re-enter it.
    Covers(LeaseHandle),
    /// The lease holds the lock with this key, but the nested call also needs other locks, or needs
    /// this lock in an incompatible mode. If the call waited, it would deadlock with its enclosing
    /// body.
    Overlaps(Key),
}

/// Finds the innermost enclosing lease that holds one of `keys`, ignoring the leases of other
/// managers.
///
/// Also returns whether the call is nested in any locked body of this manager, whatever its keys. A
/// shutdown still admits such nested calls during its grace period.
pub(crate) fn find_held(
    context: &Arc<ManagerContext>,
    keys: &Keys,
    mode: LockMode,
) -> (Option<SurroundingLease>, Caller) {
    HeldLeases::with(|held| {
        let mut caller = COMPENSATING
            .try_with(|()| Caller::Compensation)
            .unwrap_or(Caller::Outside);
        if held.handles.is_empty() {
            return (None, caller);
        }
        for handle in held.held_in(task::try_id()) {
            let lease = handle.inner();
            if !Arc::ptr_eq(&lease.context, context) {
                continue;
            }
            if lease.is_used() || !handle.awaits_lower {
                caller = caller.max(lease.options.body);
            }
            let held = &lease.claim;
            if let Some(key) = keys.all().iter().find(|key| held.keys.contain(key.name())) {
                let is_enough = held.value.mode == LockMode::Exclusive || held.value.mode.is_compatible(mode);
                let covers = is_enough && keys.all().iter().all(|key| held.keys.contain(key.name()));
                let found = if covers {
                    SurroundingLease::Covers(handle.clone())
                } else {
                    SurroundingLease::Overlaps(key.clone())
                };
                return (Some(found), caller);
            }
        }
        (None, caller)
    })
}
