//! [`Body`]: polls a body while all leases of its call are valid.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::{FutureExt, OptionFuture, join};
use tokio::task::unconstrained;

use super::compensation::Compensation;
use super::{Hold, Stage, ambient};
use crate::backend::BoxFuture;
use crate::context::warnings::FunctionWarning;
use crate::error::{LockError, LostReason};
use crate::lease::Lease;
use crate::lease::commits::Commits;
use crate::lease::handle::LeaseHandle;
use crate::lease::state::LeaseInner;
use crate::options::{CallOptions, OnLost, Role};
use crate::shield::scope::ShieldToken;

/// A call that has all of its locks, with everything that exists once for its body.
///
/// Declare it before the body's future. That is then dropped before the locks are released, even
/// if the call is cancelled.
pub(crate) struct Body {
    hold: Hold,
    state: BodyState,
    /// How many successful commits the body has had the chance to see.
    commits_seen: u32,
    compensation: Option<Box<Compensation>>,
    /// Keeps an enclosing `shield` running until the call has ended, with its compensation.
    _shield: Option<ShieldToken>,
}

enum BodyState {
    /// The leases were just checked, so the first poll need not do that.
    Starting,
    /// A lease stores only its owner's waker, so this future watches the re-entered ones.
    Running(Option<BoxFuture<'static, ()>>),
    /// A lease is lost, and the body is suspended until this future has awaited its commits.
    Committing(BoxFuture<'static, ()>),
    /// The body has returned, and its output stands.
    Finished,
    Lost(Loss),
}

#[derive(Clone, Copy)]
struct Loss {
    /// The position of the lease in the hold.
    index: usize,
    reason: LostReason,
}

/// A body that stores its output elsewhere, so that the code which polls it is compiled only once.
pub(crate) type AnyBody<'a> = Pin<&'a mut dyn Future<Output = ()>>;

/// Runs `future` under the lease of `handle`, and then releases that.
pub(crate) async fn run<F: Future>(
    handle: LeaseHandle,
    options: &CallOptions,
    future: F,
) -> Result<F::Output, LockError> {
    let mut body = Body::begin(handle.into(), options)?;
    let output = body.run(pin!(future)).await;
    body.release().await;
    output
}

impl Body {
    /// Fails if a lease is lost already. Otherwise, poll the body before the next `await`.
    /// `options` are those of the top attribute.
    pub(crate) fn begin(mut hold: Hold, options: &CallOptions) -> Result<Self, LockError> {
        if let Some(loss) = Loss::find(&hold) {
            return Err(loss.error(&hold));
        }
        let (on_lost, shield) = (options.on_lost, ambient::shield());
        // The library cancels the bodies of leaders, schedules and jobs on purpose.
        let shield_token = || {
            shield
                .as_ref()
                .filter(|_| options.role == Role::Call)
                .map(ShieldToken::new)
        };
        let mut may_run_long = false;
        for lease in hold.own_leases().map(Lease::inner) {
            lease.begin_use(shield_token());
            may_run_long |= lease.options.max_hold.is_some() || lease.options.role == Role::Leader;
        }
        let main = Lease::main_of(hold.own_leases()).map(Lease::inner);
        if let Some(lease) = main.filter(|_| !may_run_long) {
            lease.watch_for_long_body(lease.clock.now());
        }
        let compensated = hold.lease().filter(|_| on_lost == OnLost::Compensate);
        let compensation =
            compensated.map(|lease| Box::new(Compensation::new(lease, options.site.function, options.role)));
        // A shield does not protect a lease that was acquired outside it.
        let shield_token = (main.is_some() || compensation.is_some()).then(shield_token).flatten();
        if compensation.is_some() {
            hold.handles.iter_mut().for_each(LeaseHandle::delay_shutdown);
        }
        hold.stage = Stage::Body { on_lost, shield };
        Ok(Self {
            commits_seen: commits(&hold).map(Commits::successes).fold(0, u32::wrapping_add),
            hold,
            state: BodyState::Starting,
            compensation,
            _shield: shield_token,
        })
    }

    /// Polls `future` to completion. Returns `Err` if a lease was lost first; the caller must then
    /// drop the future. The one exception is a body whose tied transaction has just committed: it
    /// is polled once more, and if that ends it, its output stands.
    ///
    /// With [`OnLost::Continue`], the future is always polled to completion.
    ///
    /// This is as cancel safe as `future`, and releases nothing.
    pub(crate) fn run<F: Future>(
        &mut self,
        mut future: Pin<&mut F>,
    ) -> impl Future<Output = Result<F::Output, LockError>> {
        poll_fn(move |context| {
            let mut output = Poll::Pending;
            let future = poll_fn(|context| future.as_mut().poll(context).map(|it| output = Poll::Ready(it)));
            ready!(self.poll(pin!(future), context));
            self.lost_error()
                .map_or(output.map(Ok), |error| Poll::Ready(Err(error)))
        })
    }

    /// Performs one poll of [`run`](Self::run). Returns true if the body's output stands.
    pub(crate) fn poll(&mut self, future: AnyBody<'_>, context: &mut Context<'_>) -> Poll<bool> {
        let lost = ready!(self.poll_until_lost(future, context));
        // User code may keep a clone of a `Lease`, whose waker would keep this task's memory.
        self.hold
            .own_leases()
            .for_each(|lease| drop(lease.inner().body_waker.take()));
        self.state = lost.map_or(BodyState::Finished, BodyState::Lost);
        if lost.is_none() {
            self.dismiss_compensation();
        }
        Poll::Ready(lost.is_none())
    }

    fn poll_until_lost(&mut self, mut future: AnyBody<'_>, context: &mut Context<'_>) -> Poll<Option<Loss>> {
        let aborts = self.hold.drops_body_when_lost();
        loop {
            if let BodyState::Starting = self.state {
                self.state = BodyState::Running(None);
            } else if aborts && let Some(loss) = Loss::find(&self.hold) {
                ready!(self.poll_commits(loss, context));
                // A sibling that has used up tokio's budget must not make the last poll yield.
                let last_poll = || pin!(unconstrained(future)).poll(context);
                let has_finished = self.has_new_commit() && self.hold.enter(0, last_poll).is_ready();
                return Poll::Ready(Some(loss).filter(|_| !has_finished));
            }
            let delivered = commits(&self.hold).try_fold(0, |sum, it| Some(it.delivered()?.wrapping_add(sum)));
            if self.hold.enter(0, || future.as_mut().poll(context)).is_ready() {
                // Check again, because a lease may have expired while the body blocked its thread.
                return Poll::Ready(self.finish().filter(|_| aborts && !self.has_new_commit()));
            }
            self.commits_seen = delivered.unwrap_or(self.commits_seen);
            self.register(context);
            // Check again, because a loss that happened before `register` has not woken this task.
            if !aborts || !self.hold.leases().any(LeaseInner::looks_lost) {
                return Poll::Pending;
            }
        }
    }

    /// Tells each lease that the body has finished. Returns the first one that was lost by then.
    fn finish(&self) -> Option<Loss> {
        let finish = |(index, lease): (_, &LeaseInner)| {
            Some(Loss {
                index,
                reason: lease.finish()?,
            })
        };
        (0..).zip(self.hold.leases()).map(finish).fold(None, Option::or)
    }

    /// Makes the loss of any lease wake this task.
    fn register(&mut self, context: &mut Context<'_>) {
        self.hold
            .own_leases()
            .for_each(|lease| lease.inner().body_waker.register(context.waker()));
        if !self.hold.handles.iter().all(LeaseHandle::is_owner)
            && let BodyState::Running(watch) = &mut self.state
            && let Some(lease) = self.hold.lease().cloned()
        {
            let lost = watch.get_or_insert_with(|| Box::pin(async move { lease.next_end().await }));
            if lost.as_mut().poll(context).is_ready() {
                *watch = None;
            }
        }
    }

    /// Returns true if a tied transaction has committed since the last poll that left the body
    /// pending.
    fn has_new_commit(&self) -> bool {
        commits(&self.hold).map(Commits::successes).fold(0, u32::wrapping_add) != self.commits_seen
    }

    fn poll_commits(&mut self, loss: Loss, context: &mut Context<'_>) -> Poll<()> {
        if let BodyState::Running(_) = self.state
            && let Some(commits) = self.wait_for_commits(loss)
        {
            self.state = BodyState::Committing(commits);
        }
        match &mut self.state {
            BodyState::Committing(commits) => commits.as_mut().poll(context),
            _ => Poll::Ready(()),
        }
    }

    /// Returns a future that waits for the running commits, or `None` if there are none. After a
    /// timeout, the commits continue in the background.
    fn wait_for_commits(&mut self, loss: Loss) -> Option<BoxFuture<'static, ()>> {
        let running: Vec<_> = commits(&self.hold).filter_map(Commits::running).collect();
        if running.is_empty() {
            return None;
        }
        self.hold.handles.iter_mut().for_each(LeaseHandle::delay_shutdown);
        let lost = &self.hold.handles[loss.index];
        let (background, now) = (Arc::clone(lost.background()), lost.inner().clock.now());
        let deadline = Some(lost.inner().commits_or_init().deadline(now)).filter(|deadline| now < *deadline)?;
        Some(Box::pin(async move {
            for commits in running {
                drop(background.timeout_at(deadline, unconstrained(commits.wait())).await);
            }
        }))
    }

    /// Releases the locks. Call this after the body's future has been dropped.
    pub(crate) fn release(&mut self) -> OptionFuture<BoxFuture<'_, ()>> {
        let Some(loss) = self.loss() else {
            return self.hold.release(None);
        };
        // The body's last poll may have started a commit.
        let commits = OptionFuture::from(self.wait_for_commits(loss));
        let release = self.hold.release(Some(loss.reason));
        Some(join(release, commits).map(drop).boxed()).into()
    }

    /// Returns the leases of a body that has ended, for a caller that releases them later.
    pub(crate) fn into_hold(mut self) -> Hold {
        std::mem::take(&mut self.hold)
    }

    fn loss(&self) -> Option<Loss> {
        match self.state {
            BodyState::Lost(loss) => Some(loss),
            _ => None,
        }
    }

    /// Returns the reason if the loss of a lease has stopped the body.
    pub(crate) fn lost_reason(&self) -> Option<LostReason> {
        Some(self.loss()?.reason)
    }

    pub(crate) fn lost_error(&self) -> Option<LockError> {
        Some(self.loss()?.error(&self.hold))
    }

    /// Records that the compensation has finished, or is not needed.
    pub(crate) fn dismiss_compensation(&mut self) {
        self.compensation = None;
    }
}

#[cfg(feature = "once")]
impl Body {
    pub(crate) fn lease(&self) -> Option<&Lease> {
        self.hold.lease()
    }

    /// Returns true if the body has gone on to its end although `lease` was lost.
    pub(crate) fn has_finished_without(&self, lease: &LeaseInner) -> bool {
        !self.hold.drops_body_when_lost() && lease.recorded_loss().is_some() && !self.has_new_commit()
    }

    /// Returns the result that the body had committed before a loss stopped it.
    pub(crate) fn committed_result(&self) -> Option<crate::once::record::CachedValue> {
        self.loss()?;
        self.lease()?.pending_result()?.0.inner().committed_result()
    }
}

impl Drop for Body {
    fn drop(&mut self) {
        if let Some(compensation) = &self.compensation {
            compensation.report_drop();
        }
        if matches!(self.state, BodyState::Running(_) | BodyState::Committing(_))
            && !std::thread::panicking()
            && let Some(lease) = Lease::main_of(self.hold.own_leases()).cloned()
        {
            // Release first, because the tracing subscriber may be slow.
            self.hold = Hold::default();
            let (lease, function) = (lease.inner(), lease.inner().options.function);
            if lease.options.role == Role::Call
                && lease
                    .context
                    .warnings
                    .admit_for(FunctionWarning::Cancelled, function, lease.clock.now())
            {
                lease.telemetry.cancelled(lease.key(), function);
            }
        }
    }
}

impl Loss {
    fn find(hold: &Hold) -> Option<Self> {
        (0..).zip(hold.leases()).find_map(|(index, lease)| {
            let reason = lease.visible_state().loss()?;
            Some(Self { index, reason })
        })
    }

    fn error(self, hold: &Hold) -> LockError {
        hold.handles[self.index].inner().lost_error(self.reason)
    }
}

/// A commit is recorded in each lease of its call, because an enclosing body may share one of them.
fn commits(hold: &Hold) -> impl Iterator<Item = &Commits> {
    hold.leases().filter_map(LeaseInner::commits)
}
