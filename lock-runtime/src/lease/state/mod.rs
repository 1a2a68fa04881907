//! The state of one lease: held, lost or ended. `ARCHITECTURE.md` shows every transition.
//!
//! A loss takes two steps. It is first *recorded*, which only changes the state. It is then
//! *reported* by [`LeaseInner::report_loss`], which wakes the body and writes a log line.

mod renewals;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::backend::{AfterRelease, Claim};
use crate::background::clock::{BootInstant, Clock, nanos};
use crate::background::runtime::Alarm;
use crate::background::timer::{Timer, TimerKey};
use crate::context::ManagerContext;
use crate::context::outage_log::FailureGuard;
use crate::context::warnings::Warning;
use crate::error::{LockError, LostReason};
use crate::fence::Fence;
use crate::key::Key;
use crate::options::LeaseOptions;
use crate::shield::scope::ShieldToken;
use crate::sync::Mutex;
use crate::telemetry::Telemetry;
use crate::telemetry::metrics::HoldMetrics;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Held,
    Lost(LostReason),
    /// Released while it was valid.
    Ended,
}

impl LeaseState {
    pub(crate) fn loss(self) -> Option<LostReason> {
        match self {
            Self::Lost(reason) => Some(reason),
            Self::Held | Self::Ended => None,
        }
    }
}

/// One held lock, shared by its `LeaseHandle`s, its [`Lease`](crate::lease::Lease) clones, and the
/// timer that renews it. Fields that most leases leave empty are boxed, because a process may hold
/// 100,000 leases.
pub(crate) struct LeaseInner {
    pub(crate) claim: Claim,
    pub(crate) fence: Fence,
    pub(crate) options: LeaseOptions,
    pub(crate) context: Arc<ManagerContext>,
    pub(crate) clock: Clock,
    pub(crate) telemetry: Telemetry,
    pub(crate) metrics: HoldMetrics,
    /// The time at which this lease was granted. `hold_at_least` and `max_hold` are measured from
    /// this time.
    pub(crate) granted_at: BootInstant,
    pub(crate) hand_offs: Option<Box<HandOffBudget>>,
    /// See [`NewLease::place`].
    pub(crate) place: BootInstant,
    pub(crate) handles: AtomicU32,
    /// True once a body has started under this lease, or a guard has been created for it.
    is_used: AtomicBool,
    /// The mutable state of the lease. User code never runs while this mutex is locked.
    progress: Mutex<Progress>,
    /// Holds the body's result until it is cached. A call with `once` sets this field before its
    /// body starts.
    #[cfg(feature = "once")]
    pub(crate) result: OnceLock<Box<crate::once::record::PendingResult>>,
    /// Cancelled when the first release has ended. Only a lease with `hold_at_least` has this
    /// token, because no other is released twice.
    pub(crate) first_release: Option<CancellationToken>,
    /// The timer that renews this lease, and the lease's entry there.
    pub(crate) timer: OnceLock<(Weak<Timer<Arc<LeaseInner>>>, TimerKey)>,
    signals: OnceLock<Box<Signals>>,
    /// Wakes the call that acquired the lease when the lease is lost. An `AtomicWaker` holds only
    /// one waker, so re-entrant calls wait on `Signals::ended`.
    pub(crate) body_waker: AtomicWaker,
}

/// The notifications that tasks can wait for. Allocated on first use, because most leases never
/// need them.
#[derive(Default)]
struct Signals {
    ended: Notify,
    /// Updated after each renewal, and when the lease ends. Holds the error if the renewal failed.
    renewals: watch::Sender<Option<String>>,
}

/// How far [`LeaseInner::stop`] has got.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    NotRequested,
    /// A body that blocks its thread may still finish its work. It has the lock, so that counts.
    Requested,
    /// The lease has looked lost to somebody, so the body may have left its work unfinished.
    Noticed,
}

struct Progress {
    state: LeaseState,
    /// See [`LeaseInner::lost_key`].
    lost_key_index: usize,
    /// True once the release has started. This is separate from `state`, because a lost lease is
    /// also released, but stays `Lost`.
    is_released: bool,
    /// True while the release stores a result. The lease has ended for its holder, but is still
    /// renewed, so that no other call runs the body meanwhile.
    is_storing: bool,
    stop: Stop,
    /// The lease is valid until this moment. Only a confirmed renewal extends the deadline.
    deadline: BootInstant,
    /// When `max_hold` ends, or `NEVER` if it is not set.
    max_end: BootInstant,
    next_renewal: BootInstant,
    is_renewing: bool,
    /// The number of ties whose transaction may still commit.
    ties: u32,
    /// Counts this lease as failing in the outage log. It is `Some` from a failed renewal until the
    /// next successful one.
    failing: Option<Box<FailureGuard>>,
    /// The time at which the body finished or the release started, or `NEVER` before that.
    finished_at: BootInstant,
    /// Makes a shutdown wait for this lease, up to the grace period. Set to `None` when the release
    /// starts or a loss is reported.
    held: Option<TaskTrackerToken>,
    /// Makes a shutdown wait briefly after the grace period, so that the body can be dropped. Set
    /// to `None` when the release starts, but not on a loss.
    unreleased: Option<TaskTrackerToken>,
    /// While this token exists, a future inside `shield(…)` keeps running even if it is cancelled.
    /// The release clears the token.
    shield: Option<ShieldToken>,
    /// See [`LeaseInner::keep_alarm`].
    alarm: Option<Alarm>,
}

impl Progress {
    /// Returns the state at `now`. Records a loss if the deadline or `max_hold` has passed.
    fn state_at(&mut self, now: BootInstant) -> LeaseState {
        if now >= self.max_end && self.max_end <= self.deadline {
            self.record_loss(LostReason::MaxHold);
        } else if now >= self.deadline {
            self.record_loss(LostReason::Expired);
        }
        self.state
    }

    fn visible_state(&self) -> LeaseState {
        match self.state {
            LeaseState::Held | LeaseState::Ended if self.stop != Stop::NotRequested => {
                LeaseState::Lost(LostReason::Shutdown)
            }
            state => state,
        }
    }

    fn is_renewed_at(&mut self, now: BootInstant) -> bool {
        self.state_at(now) == LeaseState::Held || self.is_storing
    }

    /// Changes the state to `Lost`, without waking a task or logging. A lease that is already lost
    /// or has ended keeps its state.
    fn record_loss(&mut self, reason: LostReason) {
        self.is_storing = false;
        if self.state == LeaseState::Held {
            self.state = LeaseState::Lost(reason);
        }
    }

    fn finished_at_or_now(&self, clock: Clock) -> BootInstant {
        if self.finished_at == BootInstant::NEVER {
            return clock.now();
        }
        self.finished_at
    }

    fn schedule_renewal(&mut self, at: BootInstant) {
        self.next_renewal = self.next_renewal.min(at);
    }
}

impl LeaseInner {
    pub(crate) fn new(
        grant: NewLease,
        options: LeaseOptions,
        context: Arc<ManagerContext>,
        clock: Clock,
        telemetry: Telemetry,
    ) -> Self {
        let max_end = options.max_hold.map(|max| grant.granted_at.plus(max));
        let progress = Progress {
            state: LeaseState::Held,
            lost_key_index: 0,
            is_released: false,
            is_storing: false,
            stop: Stop::NotRequested,
            deadline: grant.deadline,
            max_end: max_end.unwrap_or(BootInstant::NEVER),
            next_renewal: grant.next_renewal,
            is_renewing: false,
            ties: 0,
            failing: None,
            finished_at: BootInstant::NEVER,
            held: Some(context.held_leases.token()),
            unreleased: Some(context.tasks.token()),
            shield: None,
            alarm: None,
        };
        Self {
            claim: grant.claim,
            fence: grant.fence,
            granted_at: grant.granted_at,
            hand_offs: grant.hand_offs,
            place: grant.place,
            metrics: options.metrics.granted(),
            first_release: options.hold_at_least.map(|_| CancellationToken::new()),
            options,
            context,
            clock,
            telemetry,
            handles: AtomicU32::new(1),
            is_used: AtomicBool::new(false),
            progress: Mutex::new(progress),
            #[cfg(feature = "once")]
            result: OnceLock::new(),
            timer: OnceLock::new(),
            signals: OnceLock::new(),
            body_waker: AtomicWaker::new(),
        }
    }

    pub(crate) fn key(&self) -> &Key {
        self.claim.key()
    }

    /// Returns the key that a renewal has found gone or taken, and otherwise the first one.
    pub(crate) fn lost_key(&self) -> &Key {
        &self.claim.keys.all()[self.progress.lock().lost_key_index]
    }

    pub(crate) fn lost_error(&self, reason: LostReason) -> LockError {
        LockError::lost(self.lost_key(), reason)
    }

    /// Returns the current state. If the deadline has passed, the state becomes `Lost`, but no task
    /// is woken and nothing is logged. The renewal task calls [`report_loss`](Self::report_loss)
    /// for that.
    pub(crate) fn state(&self) -> LeaseState {
        self.progress.lock().state_at(self.clock.now())
    }

    pub(crate) fn loss(&self) -> Option<LostReason> {
        self.state().loss()
    }

    /// Stops the body, and tells the code that still uses this lease, such as a blocking closure.
    /// The lease is renewed until that code has ended, but looks lost to it.
    pub(crate) fn stop(&self) {
        let mut progress = self.progress.lock();
        if !progress.is_released && progress.stop == Stop::NotRequested {
            progress.stop = Stop::Requested;
        }
        drop(progress);
        self.signals().ended.notify_waiters();
        self.body_waker.wake();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.progress.lock().stop != Stop::NotRequested
    }

    #[cfg(feature = "queue")]
    pub(crate) fn is_stop_noticed(&self) -> bool {
        self.progress.lock().stop == Stop::Noticed
    }

    /// Returns the state that [`Lease`](super::Lease) shows to the application. A stop counts as
    /// noticed from then on.
    pub(crate) fn visible_state(&self) -> LeaseState {
        let mut progress = self.progress.lock();
        progress.state_at(self.clock.now());
        if progress.stop == Stop::Requested {
            progress.stop = Stop::Noticed;
        }
        progress.visible_state()
    }

    /// Like [`visible_state`](Self::visible_state), but reads no clock and notices no stop.
    pub(crate) fn looks_lost(&self) -> bool {
        self.progress.lock().visible_state().loss().is_some()
    }

    /// Returns the state in which a body has ended at `now`.
    ///
    /// The end of a shutdown's grace period fails calls and leases one by one. A body that ends
    /// because of one of those must count as stopped, even if the shutdown has not reached its own
    /// lease yet.
    fn state_at_end(&self, progress: &mut Progress, now: BootInstant) -> LeaseState {
        if progress.state_at(now) == LeaseState::Held && self.context.is_closed_to(self.options.body) {
            progress.record_loss(LostReason::Shutdown);
        }
        progress.state
    }

    /// Records that a body has finished. Returns the reason if the lease was lost by then.
    ///
    /// If no other call shares the lease, an expiry between now and the release does not count as a
    /// loss, because the work is already done.
    pub(crate) fn finish(&self) -> Option<LostReason> {
        let now = self.clock.now();
        let mut progress = self.progress.lock();
        if self.handles.load(Ordering::Acquire) == 1 {
            progress.finished_at = now;
        }
        let stopped = (progress.stop == Stop::Noticed).then_some(LostReason::Shutdown);
        self.state_at_end(&mut progress, now).loss().or(stopped)
    }

    /// Like [`loss`](Self::loss), but does not read the clock, so it returns only a loss that is
    /// already recorded.
    pub(crate) fn recorded_loss(&self) -> Option<LostReason> {
        self.progress.lock().state.loss()
    }

    pub(crate) fn remaining(&self) -> Duration {
        let now = self.clock.now();
        let mut progress = self.progress.lock();
        match progress.state_at(now) {
            LeaseState::Held => progress.deadline.min(progress.max_end).since(now),
            LeaseState::Lost(_) | LeaseState::Ended => Duration::ZERO,
        }
    }

    pub(crate) fn held_until_release(&self) -> Duration {
        self.progress
            .lock()
            .finished_at_or_now(self.clock)
            .since(self.granted_at)
    }

    pub(crate) fn held_for(&self) -> Duration {
        self.clock.now().since(self.granted_at)
    }

    /// Records that a body or a guard uses the lease from now on. The lease keeps `shield` while it
    /// is held.
    pub(crate) fn begin_use(&self, shield: Option<ShieldToken>) {
        self.set_used(true);
        if shield.is_some() {
            let mut progress = self.progress.lock();
            if progress.held.is_some() {
                progress.shield = shield;
            }
        }
    }

    /// Keeps `alarm` set for as long as the lease is held, in place of any earlier one.
    pub(crate) fn keep_alarm(&self, alarm: Alarm) {
        let mut progress = self.progress.lock();
        if progress.held.is_some() {
            let earlier = progress.alarm.replace(alarm);
            drop(progress);
            drop(earlier);
        }
    }

    fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    pub(crate) fn set_used(&self, is_used: bool) {
        self.is_used.store(is_used, Ordering::Release);
    }

    pub(crate) fn after_release(&self) -> AfterRelease {
        self.remaining_min_hold()
            .map_or(AfterRelease::Nothing, AfterRelease::TakenFor)
    }

    /// Returns how much longer `hold_at_least` keeps the lock held, or `None` if the option is not
    /// set or its time is over.
    ///
    /// Also returns `None` if no body ran (`is_used` is false). Keeping the lock would then make
    /// other replicas skip work that nobody has done.
    pub(crate) fn remaining_min_hold(&self) -> Option<Duration> {
        let min_hold = self.options.hold_at_least.filter(|_| self.is_used())?;
        Some(min_hold.saturating_sub(self.held_for())).filter(|rest| !rest.is_zero())
    }

    /// Returns a future that resolves when the lease is lost or released. It misses an end that
    /// happened before it was created, so create it first, then check [`loss`](Self::loss), and
    /// then await it.
    pub(crate) fn wait_ended(&self) -> tokio::sync::futures::Notified<'_> {
        self.signals().ended.notified()
    }

    fn signals(&self) -> &Signals {
        self.signals.get_or_init(Box::default)
    }

    fn announce(&self, failure: Option<String>) {
        if let Some(signals) = self.signals.get() {
            signals.renewals.send_replace(failure);
        }
    }

    fn announce_end(&self) {
        if let Some(signals) = self.signals.get() {
            signals.ended.notify_waiters();
        }
        self.announce(None);
    }

    /// Counts a new tie, and returns the fencing token that it must present to the server.
    ///
    /// The server cannot tell apart the leases of one grant. So a lease with a tie is not handed
    /// off, and a lease that may have been handed off gets a token that the server rejects.
    #[cfg(feature = "postgres")]
    pub(crate) fn begin_tie(&self) -> Fence {
        let mut progress = self.progress.lock();
        progress.ties = progress.ties.saturating_add(1);
        match &self.hand_offs {
            None => self.fence,
            Some(_) if progress.is_released => Fence::from(0),
            Some(budget) => budget.first,
        }
    }

    /// Records that the only transaction of a tie has committed.
    #[cfg(feature = "__sqlx")]
    pub(crate) fn end_tie(&self) {
        self.progress.lock().ties -= 1;
    }

    pub(crate) fn is_tied(&self) -> bool {
        self.progress.lock().ties > 0
    }

    pub(crate) fn mark_lost(&self, reason: LostReason) {
        self.progress.lock().record_loss(reason);
        self.report_loss();
    }

    /// Reports a recorded loss, at most once. This wakes the body and all tasks that wait for the
    /// loss, and writes a log line.
    pub(crate) fn report_loss(&self) {
        let mut progress = self.progress.lock();
        let Some(reason) = progress.state.loss() else {
            return;
        };
        let Some(held) = progress.held.take() else {
            return;
        };
        progress.failing = None;
        let shield = progress.shield.take();
        let alarm = progress.alarm.take();
        drop(progress);
        drop((held, shield, alarm));
        self.announce_end();
        self.body_waker.wake();
        // Log last, because the tracing subscriber may be slow.
        if let Some(suppressed) = self.context.warnings.admit(Warning::LeaseLost) {
            self.telemetry
                .lost(self.lost_key(), self.fence, reason, self.held_for(), suppressed);
        }
    }

    /// Returns true if the release will cache a result.
    pub(crate) fn has_result(&self) -> bool {
        #[cfg(feature = "once")]
        if let Some(pending) = self.result.get() {
            return pending.get().is_some();
        }
        false
    }

    /// Warns that the body's result may not have been cached.
    #[cfg(feature = "once")]
    pub(crate) fn report_not_cached(&self, reason: &str) {
        if let Some(suppressed) = self.context.warnings.admit(Warning::NotCached) {
            self.telemetry.not_cached(self.key(), reason, suppressed);
        }
    }

    /// Returns the result that a tied transaction has stored, if the server has confirmed that.
    #[cfg(feature = "once")]
    pub(crate) fn committed_result(&self) -> Option<crate::once::record::CachedValue> {
        let (key, json) = (self.key().clone(), self.result.get()?.committed.get()?.clone());
        Some(crate::once::record::CachedValue { key, json })
    }

    /// Marks the lease as released, which ends renewals. Returns true only for the first caller,
    /// who must then release the lock.
    pub(crate) fn start_release(&self) -> bool {
        let mut progress = self.progress.lock();
        if std::mem::replace(&mut progress.is_released, true) {
            return false;
        }
        let now = progress.finished_at_or_now(self.clock);
        progress.finished_at = now;
        // Leave an expired lease unchanged, so that it is reported as lost below.
        if self.state_at_end(&mut progress, now) == LeaseState::Held {
            progress.state = LeaseState::Ended;
        }
        progress.failing = None;
        drop(progress);
        self.announce_end();
        self.report_loss();
        true
    }

    /// Resumes the renewals of a released lease that was not lost, or ends them again.
    #[cfg(feature = "once")]
    pub(crate) fn set_storing(&self, is_storing: bool) {
        let mut progress = self.progress.lock();
        progress.is_storing = is_storing && progress.state == LeaseState::Ended;
        // `max_hold` limits the body, which has ended.
        progress.max_end = BootInstant::NEVER;
        progress.failing = None;
    }

    /// Tells a shutdown that it no longer needs to wait for this lease. Call this only after the
    /// release has been added to `context.tasks`. Otherwise the shutdown could see neither the
    /// lease nor its release, and stop the background thread too early.
    pub(crate) fn release_started(&self) {
        let mut progress = self.progress.lock();
        let tokens = (progress.held.take(), progress.unreleased.take(), progress.shield.take());
        let alarm = progress.alarm.take();
        drop(progress);
        drop((tokens, alarm));
    }

    /// Returns the time at which the renewal task must next check this lease.
    pub(crate) fn next_event(&self) -> BootInstant {
        let progress = self.progress.lock();
        let state = if progress.is_storing {
            LeaseState::Held
        } else {
            progress.state
        };
        let end = progress.deadline.min(progress.max_end);
        match state {
            LeaseState::Held if progress.is_renewing => end,
            LeaseState::Held => progress.next_renewal.min(end),
            // `held` is still `Some`, which means that the loss has not been reported yet. Return a
            // time in the past, so that the renewal task reports it immediately.
            LeaseState::Lost(_) if progress.held.is_some() => BootInstant::from_nanos(0),
            LeaseState::Lost(_) | LeaseState::Ended => BootInstant::NEVER,
        }
    }

    /// Returns true if the release has started, and does not need renewals to store a result.
    pub(crate) fn is_released(&self) -> bool {
        let progress = self.progress.lock();
        progress.is_released && !progress.is_storing
    }

    /// Returns the time at which the last successful acquire or renewal was sent, minus the
    /// allowance for clock drift.
    pub(crate) fn last_confirmed(&self) -> BootInstant {
        BootInstant::from_nanos(self.deadline().as_nanos().saturating_sub(nanos(self.options.ttl)))
    }

    pub(crate) fn deadline(&self) -> BootInstant {
        self.progress.lock().deadline
    }
}

pub(crate) struct NewLease {
    pub(crate) claim: Claim,
    pub(crate) fence: Fence,
    /// The lease is valid before this moment.
    pub(crate) deadline: BootInstant,
    pub(crate) next_renewal: BootInstant,
    /// When the grant or hand-off arrived. `AcquireCall::start_lease` replaces it with the time at
    /// which the call takes the lease.
    pub(crate) granted_at: BootInstant,
    /// `None` allows no hand-off: the lease is released to the backend.
    pub(crate) hand_offs: Option<Box<HandOffBudget>>,
    /// The time of the place in a wait queue that becomes vacant if the body is cancelled, or
    /// `NEVER`.
    pub(crate) place: BootInstant,
}

/// Limits how often a lease may be handed to waiters of this process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HandOffBudget {
    /// The number of hand-offs left. Each one needs a new fencing token, and the server reserved
    /// only a limited number when it granted the lock.
    pub(crate) left: u64,
    /// The grant's first fencing token. The server knows the lock by it, because it sees no
    /// hand-off.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "only a tie needs it"))]
    pub(crate) first: Fence,
    /// When the reserved fencing tokens were requested. A call that began later gets no hand-off:
    /// the server may have lost the lock and issued a larger token before that call began.
    pub(crate) requested_at: BootInstant,
    /// Hand-offs stop at this time, so that other processes get a chance to acquire the lock.
    pub(crate) until: BootInstant,
}

/// Returns the deadline of a lease requested at `sent`. That is `sent + ttl`, minus 1% of the ttl
/// for clock drift and 2 ms for clock resolution. See the Redis documentation, "Distributed locks".
pub(crate) fn deadline(sent: BootInstant, ttl: Duration) -> BootInstant {
    const GRAIN: u64 = 2_000_000;
    let ttl = nanos(ttl);
    sent.plus_nanos(ttl.saturating_sub(ttl / 100 + GRAIN))
}

/// Returns the time of the next renewal. The time is moved earlier by up to a tenth of the renewal
/// interval, so that leases granted together are not always renewed together.
pub(crate) fn next_renewal(sent: BootInstant, options: &LeaseOptions) -> BootInstant {
    options.renew_every.map_or(BootInstant::NEVER, |period| {
        let period = nanos(period);
        let early = fastrand::u64(0..=period / 10);
        sent.plus_nanos(period - early)
    })
}

#[cfg(test)]
mod tests;
