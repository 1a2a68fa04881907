//! A caller's entry in the wait queue of its key: joining, waiting and leaving.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use crate::acquire::turns::Ticket;
use crate::acquire::wait_queue::{WaitQueue, Wake};
use crate::acquire::waiter::{Outcome, Waiter};
use crate::acquire::{Acquirer, task};
use crate::background::clock::BootInstant;
use crate::error::{LockError, LostReason};
use crate::holder::StoredLock;
use crate::options::LockMode;
use crate::telemetry::Telemetry;

/// How long a call that has timed out still waits for the reply to its last acquire request. Keep
/// this well below 1 s: a call must return within 1 s of its timeout.
pub(crate) const REPLY_GRACE: Duration = Duration::from_millis(700);

/// A caller's place in the wait queue. Dropping it leaves the queue, and passes on any lease that
/// the caller was granted in the meantime.
pub(crate) struct WaitEntry<'a> {
    acquirer: &'a Acquirer,
    waiter: Arc<Waiter>,
    outcome: Option<oneshot::Receiver<Outcome>>,
    /// True if the caller sends its first acquire request without the acquire task.
    pub(super) tries_itself: bool,
    /// True while this caller is counted in `WaitQueue::first_requests`.
    is_counted: bool,
}

impl<'a> WaitEntry<'a> {
    /// Joins the end of the wait queue.
    ///
    /// # Errors
    ///
    /// [`LockError::ShutDown`] if the manager is shutting down.
    pub(crate) fn join(
        acquirer: &'a Acquirer,
        (waiter, outcome): (Arc<Waiter>, oneshot::Receiver<Outcome>),
    ) -> Result<Self, LockError> {
        let wake = acquirer.waiters.join(&waiter, acquirer.context())?;
        let position = Self {
            is_counted: wake.is_none() && matches!(waiter.options.mode, LockMode::Permits(_)),
            acquirer,
            waiter,
            outcome: Some(outcome),
            tries_itself: wake.is_none(),
        };
        position.wake(wake.unwrap_or_default());
        Ok(position)
    }

    /// Lets the acquire task take over, after the caller's first request found the lock held by
    /// `holder`. If this starts a task, that task keeps the `ticket`.
    ///
    /// # Errors
    ///
    /// [`LockError::ShutDown`] if the manager is shutting down.
    pub(crate) fn end_first_try(
        &mut self,
        holder: Option<StoredLock>,
        ticket: Option<Box<Ticket>>,
    ) -> Result<(), LockError> {
        if let Some(holder) = &holder {
            self.waiter.busy_key.get_or_init(|| holder.key_index);
        }
        let acquirer = self.acquirer;
        self.wake_with(
            acquirer.waiters.end_first_try(&self.waiter, acquirer.context())?,
            ticket,
        );
        self.end_first_request();
        self.with_queue(|queue| queue.record_busy(holder.as_ref(), acquirer.clock().now()));
        Ok(())
    }

    fn end_first_request(&mut self) {
        if std::mem::take(&mut self.is_counted) {
            self.with_queue(WaitQueue::end_first_request);
        }
    }

    /// Waits until the caller gets the lock, fails or times out.
    ///
    /// Cancel safe: dropping the future removes the caller from the wait queue.
    pub(crate) async fn wait(mut self) -> Outcome {
        let acquirer = self.acquirer;
        let (deadline, clock) = (self.waiter.deadline(), acquirer.clock());
        let mut next = deadline.min(self.waiter.backend_deadline(self.waiter.started));
        loop {
            if let Some(outcome) = self.outcome_until(next).await {
                return outcome;
            }
            let (waiter, now) = (&self.waiter, clock.now());
            if acquirer.context().is_closed_to(waiter.options.caller) {
                return Err(waiter.shut_down_error());
            }
            if now >= deadline {
                break;
            }
            // A call has separate timeouts for a held lock (`deadline`) and for an unavailable
            // backend. Fail now if requests have been failing for the whole backend timeout.
            let missing_reply = self.with_queue(|queue| queue.missing_reply());
            let backend_deadline = waiter.backend_deadline(missing_reply.as_ref().map_or(now, |(since, _)| *since));
            if let Some((_, reason)) = missing_reply
                && now >= backend_deadline
            {
                return Err(waiter.backend_error(reason));
            }
            next = deadline.min(backend_deadline);
        }
        // The call has timed out. If `request_last_reply` returns `Some`, the acquire task makes
        // one last attempt, and the call waits up to `REPLY_GRACE` for the reply.
        if let Some(wake) = self.with_queue(|queue| queue.request_last_reply(&self.waiter, clock.now())) {
            self.wake(wake);
            // Leave time for the reply even if the caller is polled late. Otherwise a process pause
            // would be reported as an outage.
            let limit = deadline.plus(REPLY_GRACE).max(clock.now().plus(REPLY_GRACE / 2));
            if let Some(outcome) = self.outcome_until(limit).await {
                return outcome;
            }
            // The last request got no reply in time. Return a backend error, unless the server
            // reported the lock as held within the last `patience`. In that case, assume that the
            // server is just slow, and return the conflict error below.
            let (patience, now) = (acquirer.background().latency.at_least(Duration::ZERO), clock.now());
            if self.with_queue(|queue| queue.awaits_reply(&self.waiter) && !queue.was_busy_within(patience, now)) {
                let reason =
                    "the backend did not reply before the wait ended; it hangs, is overloaded, or the network is down";
                return Err(self.waiter.backend_error(reason));
            }
        }
        let now = clock.now();
        let holder = self.with_queue(|queue| queue.holder(now));
        Err(self.waiter.conflict_error(now, holder))
    }

    async fn outcome_until(&mut self, limit: BootInstant) -> Option<Outcome> {
        let (background, outcome) = (self.acquirer.background(), poll_fn(|cx| self.poll_outcome(cx)));
        background.timeout_at(limit, outcome).await.ok()
    }

    /// Polls for the lease or the error that the acquire task or a hand-off sends to this caller.
    pub(super) fn poll_outcome(&mut self, cx: &mut Context<'_>) -> Poll<Outcome> {
        // Receiving cannot fail, because `self.waiter` keeps the sender alive until it has sent the
        // outcome.
        while let Some(Poll::Ready(Ok(outcome))) = self.outcome.as_mut().map(|receiver| receiver.poll_unpin(cx)) {
            self.outcome = None;
            if let Some(outcome) = self.accept(outcome) {
                return Poll::Ready(outcome);
            }
        }
        Poll::Pending
    }

    /// Returns the outcome if it has already arrived. Unlike a poll, this registers no waker.
    pub(super) fn take_outcome(&mut self) -> Option<Outcome> {
        let outcome = self.outcome.take_if(|receiver| !receiver.is_empty())?.try_recv().ok()?;
        self.accept(outcome)
    }

    /// Returns `outcome`, unless it is a lease that was lost before the caller was polled, as after
    /// a process pause. The caller then rejoins the wait queue, at the end: at its old position, a
    /// caller that is always late would starve the others.
    fn accept(&mut self, outcome: Outcome) -> Option<Outcome> {
        let Some(loss) = outcome.as_ref().ok().and_then(|handle| handle.inner().loss()) else {
            return Some(outcome);
        };
        drop(outcome);
        let (acquirer, old, now) = (self.acquirer, &self.waiter, self.acquirer.clock().now());
        if loss == LostReason::Shutdown {
            return Some(Err(old.shut_down_error()));
        }
        if old.is_overdue() {
            // The caller has timed out, and this was its last attempt.
            return Some(Err(old.conflict_error(now, None)));
        }
        let telemetry = Telemetry::capture(acquirer.context().redact_keys);
        let (waiter, receiver) = Waiter::new(old.keys.clone(), &old.options, telemetry, old.started, now);
        (self.waiter, self.outcome) = (waiter, Some(receiver));
        let rejoined = acquirer.waiters.rejoin(&self.waiter, acquirer.context());
        rejoined.map(|wake| self.wake(wake)).err().map(Err)
    }

    fn with_queue<T: Default>(&self, change: impl FnOnce(&mut WaitQueue) -> T) -> T {
        self.acquirer.waiters.with(self.waiter.queue_name(), change)
    }

    fn wake(&self, wake: Wake) {
        self.wake_with(wake, None);
    }

    fn wake_with(&self, wake: Wake, ticket: Option<Box<Ticket>>) {
        match wake {
            Wake::Nobody => {}
            Wake::Task(task) => task.notify_one(),
            Wake::NewTask(changed) => {
                let run = task::run(
                    self.acquirer.clone(),
                    self.waiter.queue_name().to_owned(),
                    changed,
                    ticket,
                );
                self.acquirer.background().spawn(run);
            }
        }
    }
}

impl Drop for WaitEntry<'_> {
    fn drop(&mut self) {
        self.end_first_request();
        // `self.outcome` is the receiver, and it is `Some` until the caller has received an
        // outcome. After that, there is no need to leave the queue, because whoever sends the
        // outcome also removes the waiter.
        if let Some(outcome) = self.outcome.take() {
            self.wake(self.with_queue(|queue| queue.leave(&self.waiter)));
            drop(outcome);
        }
    }
}
