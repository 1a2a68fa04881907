//! The callers of this process that want the same locks in the same mode, first in, first out.
//!
//! The methods run under a mutex. So they wake nobody, and return what to wake or start.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::acquire::waiter::Waiter;
use crate::background::clock::BootInstant;
use crate::holder::StoredLock;
use crate::options::LockMode;

/// The time for which a "busy" reply of the backend counts as current.
const BUSY_REPLY_LIFETIME: Duration = Duration::from_millis(100);
/// The least limit of a batch after one with refusals.
const MIN_BATCH_LIMIT: usize = 128;

#[derive(Default)]
pub(super) struct WaitQueue {
    waiters: VecDeque<Arc<Waiter>>,
    /// The first waiter still sends its own first requests.
    first_tries: bool,
    /// The callers with permits whose first requests are on their way. They are not among the waiters.
    first_requests: u32,
    /// The lock has room for all waiters and more, and their requests are on their way. A new caller need not queue behind them.
    has_room: bool,
    /// During a batch, the start of its last waiter. Requests for that one and those before it are on their way.
    batch_end: Option<BootInstant>,
    /// The most waiters of the next batch. Readers behind the next writer are refused, so if each batch had all of them, a queue with
    /// many writers would take quadratic time.
    batch_limit: Option<usize>,
    /// See [`position_delay`](Self::position_delay).
    position_delay: Duration,
    /// The time of the last "busy" reply of the backend.
    busy_at: Option<BootInstant>,
    /// The last known holder, and when it was known.
    holder: Option<(StoredLock, BootInstant)>,
    /// The time of the first request without a reply, and the reason of the last failure. `None`: the last request got a reply.
    missing_reply: Option<(BootInstant, String)>,
    /// Notifies the task that asks the backend. `None`: there is no task.
    task: Option<Arc<Notify>>,
    /// The last waiter got a lease by a hand-off. Its release waits until this is dropped.
    awaited_release: Option<DropGuard>,
}

/// What to do about the task that asks the backend.
#[must_use]
#[derive(Default)]
pub(super) enum Wake {
    #[default]
    Nobody,
    Task(Arc<Notify>),
    NewTask(Arc<Notify>),
}

/// The next step of that task.
#[derive(Default)]
pub(super) enum NextStep {
    /// Acquire the lock for this waiter.
    Waiter(Arc<Waiter>),
    /// Wait: the first waiter sends its own requests.
    FirstTries,
    /// No waiter is left.
    #[default]
    End,
}

impl WaitQueue {
    /// A queue with one waiter, which sends its own requests.
    pub(super) fn with_first(waiter: Arc<Waiter>) -> Self {
        Self {
            waiters: VecDeque::from([waiter]),
            first_tries: true,
            ..Self::default()
        }
    }

    pub(super) fn is_unused(&self) -> bool {
        self.is_idle() && self.first_requests == 0
    }

    fn is_idle(&self) -> bool {
        self.waiters.is_empty() && self.task.is_none()
    }

    /// Returns true if a new caller may send its own request. The backend would refuse more of those than there are permits, and in a crowd
    /// the refusals would delay the requests that count.
    pub(super) fn may_try(&self, mode: LockMode) -> bool {
        let is_at_limit = matches!(mode, LockMode::Permits(permits) if self.first_requests >= permits);
        (self.has_room || self.is_idle()) && !is_at_limit
    }

    pub(super) fn begin_first_request(&mut self) {
        self.first_requests += 1;
    }

    pub(super) fn end_first_request(&mut self) {
        self.first_requests -= 1;
    }

    pub(super) fn waiters(&self) -> impl ExactSizeIterator<Item = &Arc<Waiter>> {
        self.waiters.iter()
    }

    /// The first waiter, unless it sends its own requests.
    pub(super) fn first(&self) -> Option<Arc<Waiter>> {
        self.waiters.front().filter(|_| !self.first_tries).cloned()
    }

    pub(super) fn push(&mut self, waiter: Arc<Waiter>) -> Wake {
        self.waiters.push_back(waiter);
        // A running task must learn of the first waiter.
        self.wake_if(self.waiters.len() == 1)
    }

    /// Ends the own requests of a caller. From here on the task asks the backend for it.
    pub(super) fn end_first_try(&mut self, waiter: &Arc<Waiter>) -> Wake {
        if self.index_of(waiter) == Some(0) {
            self.first_tries = false;
        } else {
            let index = if waiter.is_plain() {
                // The task has skipped the caller meanwhile. It joins behind another one that sends its own requests.
                usize::from(self.first_tries)
            } else {
                // It was never in the queue. The replies to first requests can come in any order.
                let earlier = self
                    .waiters
                    .iter()
                    .rposition(|other| other.started() <= waiter.started());
                earlier.map_or(0, |index| index + 1)
            };
            self.waiters.insert(index, Arc::clone(waiter));
        }
        self.wake_if(true)
    }

    /// Removes a caller that gives up, or that has got the lock by its own request.
    pub(super) fn leave(&mut self, waiter: &Arc<Waiter>) -> Wake {
        let Some(index) = self.index_of(waiter) else {
            return Wake::Nobody;
        };
        let was_trying = index == 0 && std::mem::take(&mut self.first_tries);
        self.waiters.remove(index);
        // The task must end if no waiter needs it, or learn of a waiter that nobody asks for yet.
        self.wake_if(was_trying || !self.needs_task())
    }

    /// Marks a caller whose wait is over as overdue, so that it gets a last reply. `None`: it needs none.
    pub(super) fn request_last_reply(&mut self, waiter: &Arc<Waiter>, now: BootInstant) -> Option<Wake> {
        let goes_on = self.waiters.len() > 1;
        // In a crowd, each batch is for the waiters whose time is nearly over. If they left, all grants would be wasted.
        let is_in_batch = self.batch_end.is_some_and(|end| waiter.started() <= end);
        if !self.awaits_reply(waiter) || (goes_on && !is_in_batch && self.is_busy_at(now)) {
            return None;
        }
        waiter.mark_overdue();
        Some(self.wake_if(true))
    }

    /// Returns true if the caller is in the queue, and so needs a reply of the backend.
    pub(super) fn awaits_reply(&self, waiter: &Arc<Waiter>) -> bool {
        self.index_of(waiter).is_some() && (self.first_tries || self.task.is_some())
    }

    /// Returns the next step of the task. At the end, the next waiter starts another one.
    pub(super) fn next_step(&mut self) -> NextStep {
        match self.first() {
            Some(first) => NextStep::Waiter(first),
            None if self.needs_task() => NextStep::FirstTries,
            None => {
                self.task = None;
                NextStep::End
            }
        }
    }

    /// The task drops this when it has released its position in the backend, or needs it again.
    pub(super) fn take_awaited_release(&mut self) -> Option<DropGuard> {
        self.awaited_release.take()
    }

    /// Records the end of `task`. Returns true if it ended before [`NextStep::End`].
    pub(super) fn task_ended(&mut self, task: &Arc<Notify>) -> bool {
        self.task.take_if(|current| Arc::ptr_eq(current, task)).is_some()
    }

    /// Removes the first waiter if it still sends its own requests: it is slow, or not polled. It joins the queue again later.
    pub(super) fn skip_first(&mut self) -> Option<Arc<Waiter>> {
        std::mem::take(&mut self.first_tries).then(|| self.waiters.pop_front())?
    }

    /// Returns at most `room` waiters other than `except`. They stay in the queue. Call [`end_batch`](Self::end_batch) when their
    /// requests have ended.
    pub(super) fn begin_batch(&mut self, except: &Arc<Waiter>, room: usize) -> Vec<Arc<Waiter>> {
        let room = self.batch_limit.map_or(room, |limit| limit.min(room));
        let others = self.waiters.iter().filter(|waiter| !Arc::ptr_eq(waiter, except));
        let batch: Vec<_> = others.take(room).cloned().collect();
        self.position_delay = Duration::ZERO;
        self.has_room = (1..room).contains(&batch.len());
        self.batch_end = batch.iter().map(|waiter| waiter.started()).max();
        batch
    }

    /// The time by which the task's next queue position must be younger than its first waiter.
    ///
    /// The server computes the age of a call from `waited`, so a request that is delayed in a batch seems younger, and is refused for a
    /// writer that came just after it. A position with the true age would be before that writer again: each grant would admit one call.
    pub(super) fn position_delay(&self) -> Duration {
        self.position_delay
    }

    /// `admitted`: how many requests of the batch were granted. `refused_after`: how long the first refusal took.
    pub(super) fn end_batch(&mut self, admitted: usize, refused_after: Option<Duration>) {
        let is_limited = refused_after.is_some() || self.batch_limit == Some(admitted);
        self.batch_limit = is_limited.then(|| MIN_BATCH_LIMIT.max(2 * admitted));
        self.position_delay = refused_after.unwrap_or_default();
        (self.has_room, self.batch_end) = (false, None);
    }

    /// Removes `waiter`, because it gets a lease. `holder`: what the backend has stored for the lease. Returns how many others wait
    /// and are not overdue, at most `max`. `None`: it does not wait any more.
    pub(super) fn take(
        &mut self,
        waiter: &Arc<Waiter>,
        holder: &StoredLock,
        now: BootInstant,
        max: usize,
    ) -> Option<usize> {
        self.waiters.remove(self.index_of(waiter)?);
        (self.holder, self.missing_reply) = (Some((holder.clone(), now)), None);
        Some(
            self.waiters
                .iter()
                .filter(|other| !other.is_overdue())
                .take(max)
                .count(),
        )
    }

    /// Removes and returns the first waiter, if it can use the rest of a lease. If it is the last one, the task must release its
    /// position in the backend; the token is cancelled then.
    pub(super) fn take_for_hand_off(
        &mut self,
        can_use: impl Fn(&Waiter) -> bool,
    ) -> Option<(Arc<Waiter>, Option<CancellationToken>, Wake)> {
        let waiter = self.first().filter(|waiter| can_use(waiter))?;
        self.waiters.pop_front();
        if !self.waiters.is_empty() || self.task.is_none() {
            return Some((waiter, None, Wake::Nobody));
        }
        let released = self
            .awaited_release
            .take()
            .map_or_else(CancellationToken::new, DropGuard::disarm);
        self.awaited_release = Some(released.clone().drop_guard());
        Some((waiter, Some(released), self.wake_if(true)))
    }

    /// Removes and returns the waiters for which `which` returns true.
    pub(super) fn remove_if(&mut self, which: impl Fn(&Waiter) -> bool) -> Vec<Arc<Waiter>> {
        self.first_tries &= !self.waiters.front().is_some_and(|first| which(first));
        let mut removed = Vec::new();
        self.waiters.retain(|waiter| {
            let is_removed = which(waiter);
            removed.extend(is_removed.then(|| Arc::clone(waiter)));
            !is_removed
        });
        removed
    }

    pub(super) fn task(&self) -> Option<Arc<Notify>> {
        self.task.clone()
    }

    /// Records the reply that `holder` has the lock.
    pub(super) fn record_busy(&mut self, holder: Option<&StoredLock>, now: BootInstant) {
        self.busy_at = Some(now);
        self.holder = holder.map(|holder| (holder.clone(), now));
        self.missing_reply = None;
    }

    /// Records that a request that was sent at `sent` got no reply.
    pub(super) fn record_missing_reply(&mut self, sent: BootInstant, reason: &str) {
        reason.clone_into(&mut self.missing_reply.get_or_insert_with(|| (sent, String::new())).1);
    }

    /// Records a reply that names no holder.
    pub(super) fn record_reply(&mut self) {
        self.missing_reply = None;
    }

    /// Returns when the first request without a reply was sent, and why the last one failed. `None`: the last request got a reply.
    pub(super) fn missing_reply(&self) -> Option<(BootInstant, String)> {
        self.missing_reply.clone()
    }

    /// Returns the last known holder, with its remaining ttl at `now`.
    pub(super) fn holder(&self, now: BootInstant) -> Option<StoredLock> {
        let (holder, at) = self.holder.clone()?;
        Some(StoredLock {
            remaining: holder
                .remaining
                .map(|remaining| remaining.saturating_sub(now.since(at))),
            ..holder
        })
    }

    /// Returns true if the backend has just replied that the lock is taken.
    pub(super) fn is_busy_at(&self, now: BootInstant) -> bool {
        self.was_busy_within(BUSY_REPLY_LIFETIME, now)
    }

    pub(super) fn was_busy_within(&self, time: Duration, now: BootInstant) -> bool {
        self.busy_at.is_some_and(|at| now < at.plus(time))
    }

    fn index_of(&self, waiter: &Arc<Waiter>) -> Option<usize> {
        // They are in the order of their starts, but for a few. In a crowd, a search from the front would take quadratic time.
        let guess = self.waiters.partition_point(|other| other.started() < waiter.started());
        let is_at = |index: &usize| self.waiters.get(*index).is_some_and(|other| Arc::ptr_eq(other, waiter));
        (0..self.waiters.len())
            .flat_map(|distance| [guess + distance, guess.wrapping_sub(distance + 1)])
            .find(is_at)
    }

    /// Returns true if a waiter does not send its own requests.
    fn needs_task(&self) -> bool {
        self.waiters.len() > usize::from(self.first_tries)
    }

    /// Starts a task if a waiter needs one. `must_notify`: for a task that runs already.
    fn wake_if(&mut self, must_notify: bool) -> Wake {
        match &self.task {
            None if self.needs_task() => Wake::NewTask(Arc::clone(self.task.insert(Arc::default()))),
            Some(task) if must_notify => Wake::Task(Arc::clone(task)),
            None | Some(_) => Wake::Nobody,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Key;
    use crate::options::{CallOptions, DEFAULT_TTL, ResolvedOptions};
    use crate::telemetry::Telemetry;

    /// A queue of waiters that have started one nanosecond apart.
    fn queue_of(count: u64) -> (WaitQueue, Vec<Arc<Waiter>>) {
        let (key, mut queue) = (Key::from("k"), WaitQueue::default());
        let options = ResolvedOptions::new(&CallOptions::retry().shared(), DEFAULT_TTL, None, &key).unwrap();
        for started in (0..count).map(BootInstant::from_nanos) {
            let (waiter, _) = Waiter::new(key.clone().into(), options, Telemetry::DISABLED, started);
            drop(queue.push(Arc::new(waiter)));
        }
        let waiters = queue.waiters().cloned().collect();
        (queue, waiters)
    }

    /// Otherwise a crowd wastes all grants: each batch is for the calls whose wait is nearly over.
    #[test]
    fn a_waiter_whose_request_is_on_its_way_waits_for_the_reply_and_a_later_one_does_not() {
        let ((mut queue, waiters), now) = (queue_of(3), BootInstant::from_nanos(3));
        queue.record_busy(None, now);
        assert_eq!(queue.begin_batch(&waiters[0], 1).len(), 1);
        assert!(queue.request_last_reply(&waiters[1], now).is_some());
        assert!(queue.request_last_reply(&waiters[2], now).is_none());
    }

    #[test]
    fn after_a_refusal_a_batch_is_twice_what_the_last_one_admitted() {
        let (mut queue, waiters) = queue_of(1_001);
        for (size, admitted) in [
            (1_000, 100),
            (200, 0),
            (128, 128),
            (256, 256),
            (512, 512),
            (1_000, 1_000),
        ] {
            assert_eq!(queue.begin_batch(&waiters[0], 1_000).len(), size);
            queue.end_batch(admitted, (admitted < size).then_some(Duration::ZERO));
        }
        assert_eq!(queue.batch_limit, None);
    }
}
