//! [`Shutdown`]: how far a manager's shutdown has come, and what it waits for.
//!
//! ```text
//! Running
//!    │ `shutdown(grace)` is called
//!    ▼
//! Grace       Refuses calls from outside a body. No job or tick starts, and leaders stop.
//!    │ no started job, list or held lease is left, or `grace` is over
//!    ▼
//! Stopping    Also refuses calls in a body, and operations on the queue except in a compensation.
//!    │        Bodies lose their leases.
//!    │ no task is left, or `BODY_DROP_TIMEOUT` is over
//!    ▼
//! Cleanup     Releases the leases of bodies that were not dropped. Workers drop their jobs.
//!    │ no task is left, or `COMPENSATION_TIMEOUT` is over
//!    ▼
//! Closed      Also refuses compensations, which lose their leases. Jobs are handed back.
//!    │ no task is left, or `CLEANUP_TIMEOUT` is over
//!    ▼
//! the background thread stops, and `shutdown` returns
//! ```
//!
//! The phase only moves forward, so of concurrent shutdowns the fastest decides. A manager that
//! was never used goes from `Grace` straight to `Closed`.
//! `manager/shutdown.rs` takes the steps. Each wait below ends early once no task is left.
//!
//! | limit | time | counted from | what happens then |
//! | --- | --- | --- | --- |
//! | `grace` | the caller's | `Grace` | `Stopping` begins |
//! | [`BODY_DROP_TIMEOUT`] | 0.5 s | `Stopping` | `Cleanup` begins |
//! | [`LAST_DELETION_AFTER`] | 1.5 s | `Stopping` | each release that is retried is sent a last time |
//! | [`COMPENSATION_TIMEOUT`] | 4 s | `Stopping` | `Closed` begins |
//! | [`COMPENSATION_DROP_TIMEOUT`] | 0.25 s | `Closed` | the leases of compensations are released |
//! | [`CLEANUP_TIMEOUT`] | 4.5 s | `Stopping` | the background thread stops |
//!
//! A worker can also stop while its manager goes on, so it has limits of its own. In a shutdown,
//! those above end it sooner.
//!
//! | limit | time | counted from | what happens then |
//! | --- | --- | --- | --- |
//! | its `grace` | the worker's | its stop | its jobs are stopped |
//! | `WORKER_COMPENSATION_TIMEOUT` | 5 s | then | the tasks of its jobs are aborted |
//! | `WORKER_STEP_TIMEOUT` | 2 s | then | it stops waiting for a job that blocks its thread |
//! | `WORKER_STEP_TIMEOUT` | 2 s | then | it stops waiting for the outcomes to be stored |
//! | `SIGN_OFF_TIMEOUT` | 1 s | its last poll | it stops telling the server that it has left |
//!
//! Work that begins beside a shutdown first takes a token, and then checks the phase. A shutdown
//! first sets the phase, and then looks at the tokens. So at least one of them sees the other.

use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::time::Duration;

use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::{TaskTrackerToken, TrackedFuture};

use crate::options::Caller;
use crate::sync::AtomicU8;

/// With `on_lost = "abort"`, a body is dropped at its next poll, so this can be short.
pub(crate) const BODY_DROP_TIMEOUT: Duration = Duration::from_millis(500);
/// Until then, an acquire that has timed out may still arrive and create a lock on the server.
pub(crate) const LAST_DELETION_AFTER: Duration = Duration::from_millis(1_500);
/// Leaves some of `CLEANUP_TIMEOUT` for the releases of the compensations' leases.
pub(crate) const COMPENSATION_TIMEOUT: Duration = Duration::from_secs(4);
/// Half of the time that `COMPENSATION_TIMEOUT` leaves.
pub(crate) const COMPENSATION_DROP_TIMEOUT: Duration = Duration::from_millis(250);
/// Must stay below the documented 5 s. Any remaining locks expire with their ttl.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_millis(4_500);
/// For the jobs that end by themselves, such as those that compensate.
#[cfg(feature = "queue")]
pub(crate) const WORKER_COMPENSATION_TIMEOUT: Duration = Duration::from_secs(5);
#[cfg(feature = "queue")]
pub(crate) const WORKER_STEP_TIMEOUT: Duration = Duration::from_secs(2);
#[cfg(feature = "queue")]
pub(crate) const SIGN_OFF_TIMEOUT: Duration = Duration::from_secs(1);

/// The shutdown state of one manager.
pub(crate) struct Shutdown {
    /// The latest [`ShutdownPhase`]. Calls read this, because reading a signal takes a mutex.
    phase: AtomicU8,
    /// One for each phase, which is cancelled when that phase begins.
    signals: [CancellationToken; ShutdownPhase::Closed as usize + 1],
    /// The leases that are not yet lost or released.
    held_leases: TaskTracker,
    /// The jobs whose body has started and whose outcome is not stored yet, and the lists that are
    /// being enqueued.
    started_jobs: TaskTracker,
    /// All that is waited for after the grace period: calls, leases, compensations, requests and
    /// retries.
    tasks: TaskTracker,
    /// True once a call of the application was refused. A job or a tick may have spawned that call,
    /// and then fails because of the shutdown.
    has_refused_call: AtomicBool,
}

/// The phases in their order. The module's diagram says what each means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShutdownPhase {
    Running,
    Grace,
    Stopping,
    Cleanup,
    Closed,
}

impl ShutdownPhase {
    /// Returns the first phase that refuses this kind of caller.
    pub(crate) fn refusing(caller: Caller) -> Self {
        match caller {
            Caller::Outside => Self::Grace,
            Caller::InBody => Self::Stopping,
            Caller::Compensation => Self::Closed,
        }
    }
}

impl Shutdown {
    /// `tasks` comes from the backend, which counts its release retries there.
    pub(super) fn new(tasks: TaskTracker) -> Self {
        let shutdown = Self {
            phase: AtomicU8::default(),
            signals: Default::default(),
            held_leases: TaskTracker::new(),
            started_jobs: TaskTracker::new(),
            tasks,
            has_refused_call: AtomicBool::new(false),
        };
        shutdown.enter(ShutdownPhase::Running);
        shutdown
    }

    /// Moves on to `phase`, unless a concurrent shutdown is further.
    pub(crate) fn enter(&self, phase: ShutdownPhase) {
        // Set the phase first, so that whoever is woken, or takes a token later, sees it.
        self.phase.fetch_max(phase as u8, Ordering::SeqCst);
        // A tracker can be waited for only once it is closed. Closing it earlier would make each
        // call notify the tracker's waiters.
        if phase >= ShutdownPhase::Grace {
            self.held_leases.close();
            self.started_jobs.close();
        }
        if phase >= ShutdownPhase::Stopping {
            self.tasks.close();
        }
        for signal in &self.signals[..=phase as usize] {
            signal.cancel();
        }
    }

    /// Returns true if `phase` or a later one has begun. Keep this cheap: every lock call checks it
    /// several times.
    pub(crate) fn has_reached(&self, phase: ShutdownPhase) -> bool {
        self.phase.load(Ordering::SeqCst) >= phase as u8
    }

    /// Returns when `phase` has begun. Cancel safe.
    pub(crate) fn reached(&self, phase: ShutdownPhase) -> WaitForCancellationFuture<'_> {
        self.signals[phase as usize].cancelled()
    }

    /// Returns a new token that is cancelled when `phase` begins.
    #[cfg(feature = "queue")]
    pub(crate) fn signal(&self, phase: ShutdownPhase) -> CancellationToken {
        self.signals[phase as usize].child_token()
    }

    /// Returns the output of `future`, or `None` if `phase` begins first.
    pub(crate) fn run_until<F: Future>(
        &self,
        phase: ShutdownPhase,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> {
        self.signals[phase as usize].run_until_cancelled(future)
    }

    /// Makes the grace period wait for a lease, until the token is dropped.
    pub(crate) fn lease_token(&self) -> TaskTrackerToken {
        token(&self.held_leases)
    }

    /// Makes the grace period wait for a job, which would otherwise run again, or for a list.
    #[cfg(feature = "queue")]
    pub(crate) fn job_token(&self) -> TaskTrackerToken {
        token(&self.started_jobs)
    }

    /// Makes the phases after the grace period wait, until the token is dropped.
    pub(crate) fn task_token(&self) -> TaskTrackerToken {
        token(&self.tasks)
    }

    /// Makes the phases after the grace period wait for `future`.
    pub(crate) fn track<F: Future>(&self, future: F) -> TrackedFuture<F> {
        self.tasks.track_future(future)
    }

    pub(crate) fn held_leases(&self) -> usize {
        self.held_leases.len()
    }

    #[cfg(test)]
    pub(crate) fn tasks(&self) -> usize {
        self.tasks.len()
    }

    /// Returns when `Grace` has begun, and has nothing left to wait for.
    pub(crate) async fn bodies_finished(&self) {
        // Jobs first, because they may still acquire leases.
        self.started_jobs.wait().await;
        self.held_leases.wait().await;
    }

    /// Returns when `Stopping` has begun, and no task is left.
    pub(crate) async fn tasks_finished(&self) {
        self.tasks.wait().await;
    }

    pub(crate) fn record_refused_call(&self) {
        self.has_refused_call.store(true, Ordering::Release);
    }

    pub(crate) fn has_refused_call(&self) -> bool {
        self.has_refused_call.load(Ordering::Acquire)
    }
}

fn token(tracker: &TaskTracker) -> TaskTrackerToken {
    let token = tracker.token();
    // The tracker counts with a relaxed update. If that comes after `close`, the shutdown may have
    // missed the token. The fence then makes the phase visible, which was set before `close`.
    fence(Ordering::Acquire);
    token
}
