//! Polls a body while its lease is valid.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::task::unconstrained;

use crate::backend::BoxFuture;
use crate::error::{LockError, LostReason};
use crate::key::Key;
use crate::lease::commits::Commits;
use crate::lease::handle::LeaseHandle;
use crate::lease::reentrancy;
use crate::options::{OnLost, StoppedBy};

/// Records how the task that polls a body will be woken if the lease is lost.
pub(crate) enum LossWatch {
    New,
    /// Like `New`, but the lease was just checked, so the first poll skips that check.
    Checked,
    /// The task's waker is registered with the lease.
    Registered,
    /// A re-entrant call waits on this future, because the lease stores only the outermost call's
    /// waker. Boxed to keep the call's future small.
    Waiting(BoxFuture<'static, ()>),
    /// The lease is lost, and the body is suspended until this future has awaited its commits.
    Committing(BoxFuture<'static, ()>),
}

/// Polls `body` to completion. Returns `Err` if the lease was lost first; the caller must then drop
/// the body. The one exception is a body whose tied transaction has just committed: it is polled
/// once more, and if that ends it, its output stands.
///
/// With [`OnLost::Continue`], the body is always polled to completion.
///
/// This is as cancel safe as `body`. Dropping the future does not release the lease.
pub(crate) async fn run_while_held<F: Future>(
    handle: &mut Option<LeaseHandle>,
    on_lost: OnLost,
    mut body: Pin<&mut F>,
) -> Result<F::Output, LostReason> {
    let mut watch = LossWatch::New;
    poll_fn(|context| {
        let mut output = Poll::Pending;
        let body = poll_fn(|context| body.as_mut().poll(context).map(|it| output = Poll::Ready(it)));
        match ready!(poll(handle, on_lost, &mut watch, pin!(body), context)) {
            None => output.map(Ok),
            Some(reason) => Poll::Ready(Err(reason)),
        }
    })
    .await
}

/// A body that stores its output elsewhere, so that the code which polls it is compiled only once.
pub(crate) type AnyBody<'a> = Pin<&'a mut dyn Future<Output = ()>>;

/// Performs one poll of [`run_while_held`]. Returns `Ready(None)` if the body has finished, and
/// `Ready(Some(reason))` if the lease was lost. The body and any output must then be dropped.
pub(crate) fn poll(
    handle: &mut Option<LeaseHandle>,
    on_lost: OnLost,
    watch: &mut LossWatch,
    mut body: AnyBody<'_>,
    context: &mut Context<'_>,
) -> Poll<Option<LostReason>> {
    let aborts = on_lost == OnLost::Abort;
    loop {
        let (mut delivered, mut lost) = (None, None);
        if let Some(handle) = handle {
            if let LossWatch::Checked = watch {
                *watch = LossWatch::New;
            } else if aborts && let Some(reason) = handle.inner().visible_state().loss() {
                ready!(watch.poll_commits(handle, context));
                lost = Some(reason);
                if !handle.has_new_commit() {
                    return Poll::Ready(lost);
                }
            }
            delivered = handle.inner().commits().and_then(Commits::delivered);
            handle.aborts = aborts;
            handle.begin_body();
        }
        let span = handle.as_ref().and_then(|handle| handle.inner().telemetry.span());
        let poll_body = || match lost {
            None => body.as_mut().poll(context),
            // This is the body's last poll, so a sibling that has used up tokio's budget must not
            // make it yield.
            Some(_) => pin!(unconstrained(body.as_mut())).poll(context),
        };
        let poll = || reentrancy::enter(handle, poll_body);
        let output = match span {
            None => poll(),
            Some(span) => span.in_scope(poll),
        };
        let Some(handle) = handle else {
            // Unreachable: a body always has a handle while it is polled.
            return output.map(|()| None);
        };
        if output.is_ready() {
            if let LossWatch::Registered = watch {
                // Remove this task's waker from the lease. User code may keep a clone of the
                // `Lease`, which would otherwise keep the task's memory allocated.
                drop(handle.inner().body_waker.take());
            }
            // Check the lease again, because it may have expired while the body blocked its thread.
            return Poll::Ready(handle.finish().filter(|_| aborts));
        }
        if lost.is_some() {
            return Poll::Ready(lost);
        }
        handle.mark_commits_seen(delivered);
        watch.register(handle, context);
        // Check again, because a loss that happened before `register` has not woken this task.
        if !aborts || !handle.inner().looks_lost() {
            return Poll::Pending;
        }
    }
}

impl LossWatch {
    fn poll_commits(&mut self, handle: &mut LeaseHandle, context: &mut Context<'_>) -> Poll<()> {
        if !matches!(self, Self::Committing(_))
            && let Some(commits) = handle.wait_for_commits()
        {
            *self = Self::Committing(commits);
        }
        if let Self::Committing(commits) = self {
            ready!(commits.as_mut().poll(context));
            *self = Self::New;
        }
        Poll::Ready(())
    }

    fn register(&mut self, handle: &LeaseHandle, context: &mut Context<'_>) {
        if handle.is_first() {
            handle.inner().body_waker.register(context.waker());
            *self = Self::Registered;
            return;
        }
        if !matches!(self, Self::Waiting(_)) {
            let lease = handle.lease().clone();
            *self = Self::Waiting(Box::pin(async move { lease.inner().wait_ended().await }));
        }
        if let Self::Waiting(lost) = self
            && lost.as_mut().poll(context).is_ready()
        {
            *self = Self::New;
        }
    }
}

/// Runs the body of [`LockRequest::run`](crate::LockRequest::run), then releases the lease.
pub(crate) async fn run<F: Future>(handle: LeaseHandle, on_lost: OnLost, body: F) -> Result<F::Output, LockError> {
    // Declare the handle before the body, so that the body is dropped before the lock is released,
    // even if this future is cancelled.
    let mut handle = Some(handle);
    let outcome = {
        let body = pin!(body);
        run_while_held(&mut handle, on_lost, body).await
    };
    end(handle, outcome).await
}

/// Releases the lease. Call this after the body has been dropped.
pub(crate) async fn end<T>(mut handle: Option<LeaseHandle>, outcome: Result<T, LostReason>) -> Result<T, LockError> {
    let key = handle
        .as_ref()
        .map_or_else(Key::empty, |handle| handle.inner().lost_key().clone());
    let end = outcome
        .as_ref()
        .map_or_else(|reason| BodyEnd::Lost(*reason), |_| BodyEnd::Finished);
    if let Some(ending) = end_call(&mut handle, end) {
        ending.await;
    }
    outcome.map_err(|reason| LockError::Lost { key, reason })
}

/// How a body ended, without its output.
#[derive(Clone, Copy)]
pub(crate) enum BodyEnd {
    Finished,
    Lost(LostReason),
    Refused,
}

/// Starts the release. Call this after the body has been dropped. Returns a future if the call must
/// wait for the release or for a commit.
pub(crate) fn end_call(handle: &mut Option<LeaseHandle>, end: BodyEnd) -> Option<BoxFuture<'static, ()>> {
    let handle = handle.as_mut()?;
    let release = match (handle.end_call(), end) {
        // Do not wait for the release after an expiry, because the backend may be hanging. A
        // refused call has run no body, so it need not wait either.
        (_, BodyEnd::Lost(LostReason::Expired) | BodyEnd::Refused) => None,
        (release, _) => release.filter(|release| !release.is_done()),
    };
    // The body's last poll may have started a commit.
    let commits = matches!(end, BodyEnd::Lost(_))
        .then(|| handle.wait_for_commits())
        .flatten();
    let lease = handle.inner();
    if release.is_none() && commits.is_none() {
        return None;
    }
    let (background, now) = (Arc::clone(handle.background()), lease.clock.now());
    let limit = (lease.options.stopped_by == StoppedBy::Caller).then(|| lease.context.request_limit());
    Some(Box::pin(async move {
        if let Some(commits) = commits {
            commits.await;
        }
        // After a timeout, the release continues in the background. A failure is already logged.
        match (release, limit.filter(|limit| *limit < Duration::MAX)) {
            (Some(release), Some(limit)) => drop(background.timeout_at(now.plus(limit), release.wait()).await),
            (Some(release), None) => drop(release.wait().await),
            (None, _) => {}
        }
    }))
}
