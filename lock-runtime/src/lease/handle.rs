//! The handles of a lease: one for the call that acquired it, and one for each re-entered call. The
//! last handle releases the lease.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::task::unconstrained;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::backend::BoxFuture;
use crate::background::clock::BootInstant;
use crate::background::runtime::BackgroundRuntime;
use crate::context::warnings::FunctionWarning;
use crate::error::LostReason;
use crate::lease::Lease;
use crate::lease::active_leases::ActiveLeases;
use crate::lease::commits::Commits;
use crate::lease::release::{self, PendingRelease, Until};
use crate::lease::state::{LeaseInner, NewLease};
use crate::options::{ResolvedOptions, StoppedBy};
use crate::shield::scope::{self, ShieldToken};
use crate::telemetry::Telemetry;
use crate::telemetry::metrics::HoldEnd;

/// A counted reference to a lease. The last one releases it.
pub(crate) struct LeaseHandle {
    lease: Lease,
    active_leases: Arc<dyn AnyActiveLeases>,
    kind: HandleKind,
    /// Keeps the enclosing `shield(…)` future running if its caller drops it. Held from the start
    /// of the body until `compensate` has finished.
    shield: Option<ShieldToken>,
    /// Makes a shutdown wait for what the call does after a loss: its `compensate`, or the rest of
    /// a body whose commit was running.
    shutdown: Option<TaskTrackerToken>,
    /// How many successful commits the body has had the chance to see.
    commits_seen: u32,
    /// True if a loss cancels the body that was last polled with this handle, or with its original.
    pub(crate) aborts: bool,
    /// True while the function's lower attributes acquire their locks, which is no body yet.
    pub(crate) awaits_lower: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HandleKind {
    /// The handle of the call that acquired the lease, before its body has started.
    First,
    /// The handle of the call that acquired the lease, after its body has started.
    Running,
    Reentered,
    /// A handle that was already released, and no longer keeps the lease held.
    Released,
}

/// [`ActiveLeases`] as a trait object, to save compile time. With the concrete type, the compiler
/// checks all of its fields for `Send` in each annotated function.
trait AnyActiveLeases: Send + Sync {
    fn release(self: Arc<Self>, lease: &Arc<LeaseInner>, end: HoldEnd, until: Until) -> Option<PendingRelease>;
    fn store_result(&self, lease: &Arc<LeaseInner>) -> Option<PendingRelease>;
    fn background(&self) -> &Arc<BackgroundRuntime>;
}

impl AnyActiveLeases for ActiveLeases {
    fn release(self: Arc<Self>, lease: &Arc<LeaseInner>, end: HoldEnd, until: Until) -> Option<PendingRelease> {
        Self::release(&self, lease, end, until)
    }

    fn store_result(&self, lease: &Arc<LeaseInner>) -> Option<PendingRelease> {
        release::start_storing(self, lease)
    }

    fn background(&self) -> &Arc<BackgroundRuntime> {
        &self.background
    }
}

impl LeaseHandle {
    pub(crate) fn new(lease: Arc<LeaseInner>, active_leases: Arc<ActiveLeases>) -> Self {
        Self {
            lease: Lease::new(lease),
            active_leases,
            kind: HandleKind::First,
            shield: None,
            shutdown: None,
            commits_seen: 0,
            aborts: true,
            awaits_lower: false,
        }
    }

    /// Creates the lease for `grant`, and starts renewing it. If a shutdown rejects the call,
    /// releases the lease and returns `None`.
    pub(crate) fn start(
        active_leases: &Arc<ActiveLeases>,
        grant: NewLease,
        options: &ResolvedOptions,
        telemetry: &Telemetry,
        started: BootInstant,
    ) -> Option<Self> {
        let (context, clock) = (Arc::clone(&active_leases.context), active_leases.background.clock);
        let waited = || grant.granted_at.since(started);
        let telemetry = telemetry.granted(grant.claim.key(), &context.owner, grant.fence, waited);
        let lease = Arc::new(LeaseInner::new(grant, options.lease, context, clock, telemetry));
        active_leases.watch(&lease);
        let handle = Self::new(lease, Arc::clone(active_leases));
        // A shutdown that began before the `watch` call may have missed this lease, so end the
        // lease here.
        if active_leases.context.is_closed_to(options.caller) {
            handle.inner().mark_lost(LostReason::Shutdown);
            return None;
        }
        Some(handle)
    }

    /// Returns true if this handle belongs to the call that acquired the lease. Returns false for a
    /// re-entered call, and after the release.
    pub(crate) fn is_first(&self) -> bool {
        matches!(self.kind, HandleKind::First | HandleKind::Running)
    }

    pub(crate) fn is_released(&self) -> bool {
        self.kind == HandleKind::Released
    }

    /// Marks the body as started. Call this before each poll; repeated calls do nothing.
    pub(crate) fn begin_body(&mut self) {
        if self.kind == HandleKind::First && !self.awaits_lower {
            self.kind = HandleKind::Running;
            self.inner().set_used(true);
            self.shield = self.inner().shield_token();
        }
    }

    pub(crate) fn inner(&self) -> &LeaseInner {
        self.lease.inner()
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Links the lease to that of the attribute above it.
    pub(crate) fn stack_below(&mut self, upper: &Lease) {
        self.lease = self.lease.below(upper.clone());
        if self.lease.stack().any(|lease| lease.inner().options.max_hold.is_some()) {
            self.lease.stack().for_each(|lease| lease.inner().allow_long_body());
        }
    }

    /// Returns true if a loss would drop the code that runs now, and nothing would compensate.
    pub(crate) fn drops_without_compensation(&self) -> bool {
        self.aborts && self.is_first() && self.shutdown.is_none() && scope::is_innermost(self.shield.as_ref())
    }

    pub(crate) fn background(&self) -> &Arc<BackgroundRuntime> {
        self.active_leases.background()
    }

    /// Ends this handle, and releases the lease if no other handle remains. The result of a `once`
    /// call is cached even if other handles keep the lease. Returns `None` if there is no request
    /// to wait for.
    pub(crate) fn release(&mut self) -> Option<PendingRelease> {
        self.release_after(HoldEnd::Completed, Until::Answered)
    }

    /// Like [`release`](Self::release), for a call whose body has ended. If the options allow it,
    /// the call waits only until the release is written to the socket.
    pub(crate) fn end_call(&mut self) -> Option<PendingRelease> {
        let until = if self.inner().options.may_return_early {
            Until::Written
        } else {
            Until::Answered
        };
        self.release_after(HoldEnd::Completed, until)
    }

    /// Makes a shutdown and a shield wait for the call's compensation.
    pub(crate) fn expect_compensation(&mut self) {
        self.delay_shutdown();
        if self.kind == HandleKind::Reentered {
            self.shield = ShieldToken::current();
        }
    }

    /// Makes a shutdown wait until this handle is dropped.
    pub(crate) fn delay_shutdown(&mut self) {
        self.shutdown = Some(self.inner().context.tasks.token());
    }

    /// Returns true if a tied transaction has committed since the last poll that left the body
    /// pending.
    pub(crate) fn has_new_commit(&self) -> bool {
        let commits = self.inner().commits();
        commits.is_some_and(|commits| commits.successes() != self.commits_seen)
    }

    /// Records that the body is still pending after a poll. `delivered` is the number of successful
    /// commits before that poll, if it is known.
    pub(crate) fn mark_commits_seen(&mut self, delivered: Option<u32>) {
        self.commits_seen = delivered.unwrap_or(self.commits_seen);
    }

    /// Records that the body has finished. Returns the reason if its output is void, because the
    /// lease was lost by then and the body has not just committed.
    pub(crate) fn finish(&self) -> Option<LostReason> {
        self.inner().finish().filter(|_| !self.has_new_commit())
    }

    /// Returns a future that waits for the running commits of a lost lease, or `None` if there is
    /// nothing to wait for. After a timeout, the commits continue in the background.
    pub(crate) fn wait_for_commits(&mut self) -> Option<BoxFuture<'static, ()>> {
        let (running, deadline) = self.inner().commits()?.to_await(self.inner().clock.now())?;
        self.delay_shutdown();
        let background = Arc::clone(self.background());
        Some(Box::pin(async move {
            drop(background.timeout_at(deadline, unconstrained(running.wait())).await);
        }))
    }

    fn release_after(&mut self, end: HoldEnd, until: Until) -> Option<PendingRelease> {
        let kind = std::mem::replace(&mut self.kind, HandleKind::Released);
        if kind == HandleKind::Released {
            return None;
        }
        let handles = &self.inner().handles;
        // A count of 1 needs no decrement: this is the only handle, so no other thread can clone
        // one and raise the count.
        let is_last = handles.load(Ordering::Acquire) == 1 || handles.fetch_sub(1, Ordering::AcqRel) == 1;
        let lease = self.lease.clone_inner();
        if is_last {
            let release = Arc::clone(&self.active_leases).release(&lease, end, until);
            // A shutdown may have released the lease before the body returned its result.
            release.or_else(|| self.active_leases.store_result(&lease))
        } else if kind == HandleKind::Running {
            // A job that returns may leave a closure to finish, but a leader's closure may never
            // finish.
            let is_stopped = lease.options.stopped_by == StoppedBy::Library && end != HoldEnd::Completed;
            if is_stopped || lease.options.is_leader {
                lease.stop();
            }
            self.active_leases.store_result(&lease)
        } else {
            None
        }
    }
}

impl Clone for LeaseHandle {
    fn clone(&self) -> Self {
        let mut kind = self.kind;
        if kind != HandleKind::Released {
            self.inner().handles.fetch_add(1, Ordering::Relaxed);
            kind = HandleKind::Reentered;
        }
        Self {
            lease: self.lease.clone(),
            active_leases: Arc::clone(&self.active_leases),
            kind,
            shield: None,
            shutdown: None,
            commits_seen: self.inner().commits().map_or(0, Commits::successes),
            aborts: self.aborts,
            awaits_lower: false,
        }
    }
}

impl Drop for LeaseHandle {
    fn drop(&mut self) {
        let is_cancelled = self.kind == HandleKind::Running && !std::thread::panicking();
        // After a normal return, the handle is already released and this does nothing. After a
        // cancellation or a panic, this starts the release, which continues in the background.
        drop(self.release_after(HoldEnd::of_drop(), Until::Answered));
        let lease = self.inner();
        let function = lease.options.function;
        if is_cancelled
            && lease.options.stopped_by == StoppedBy::Caller
            // The top attribute speaks for a stack.
            && self.lease.stack().count() == 1
            && lease.context.warnings.admit_for(FunctionWarning::Cancelled, function, lease.clock.now())
        {
            lease.telemetry.cancelled(lease.key(), function);
        }
    }
}
