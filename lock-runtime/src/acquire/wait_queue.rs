//! A FIFO wait queue of the callers in this process that want the same locks in the same mode.
//!
//! The methods run under a mutex, so they never wake a task themselves. Instead they return a
//! [`Wake`], which is acted on after the mutex is unlocked.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::acquire::grant_pace::GrantPace;
use crate::acquire::waiter::Waiter;
use crate::background::clock::BootInstant;
use crate::holder::StoredLock;
use crate::options::LockMode;

/// How long to trust the server's reply that a lock is held.
const BUSY_REPLY_LIFETIME: Duration = Duration::from_millis(100);
const MIN_BATCH_LIMIT: usize = 128;

/// Large fields are boxed, because every uncontended call creates a queue.
///
/// Under overload a queue has 100,000 waiters, so nothing that runs for each call or grant may scan
/// all of them.
#[derive(Default)]
pub(super) struct WaitQueue {
    waiters: VecDeque<Arc<Waiter>>,
    /// The waiters that have timed out. The first is always queued; later ones may have left.
    overdue: VecDeque<Arc<Waiter>>,
    /// The first waiter is still trying to acquire the lock by itself, without the acquire task.
    first_tries: bool,
    /// The number of semaphore callers that are making their first attempt themselves. They join
    /// `waiters` only if that attempt finds no free permit.
    first_requests: u32,
    /// True if the batch of acquire requests in flight includes all waiters, and is smaller than it
    /// could be. A new caller may then send its own request instead of waiting in the queue (see
    /// `may_try`).
    has_room: bool,
    /// The arrival time of the newest waiter in the current batch of acquire requests. `None` if no
    /// batch is in flight.
    batch_end: Option<BootInstant>,
    /// The maximum size of the next batch of acquire requests, or `None` for no limit. `end_batch`
    /// sets a limit when the server refuses part of a batch, as it does for readers behind a
    /// waiting writer. Without the limit, the requests of all those readers would be resent after
    /// each writer, which takes quadratic time.
    batch_limit: Option<usize>,
    /// Added to the arrival time that the acquire task reports to the server, which moves the task
    /// back in the server's wait queue. It is the time until the first refusal in the last batch,
    /// or zero if there was none.
    ///
    /// Suppose that a writer arrives after the task, but before the task's batch of readers. The
    /// server grants the task's own request, but refuses the batch. If the task stayed ahead of the
    /// writer, this would repeat, and the readers would get the lock one at a time.
    position_delay: Duration,
    pub(super) pace: GrantPace,
    /// When a caller of this queue last began to release the exclusive lock, and its
    /// `HandOffBudget::release_confirmed`.
    pub(super) last_release: Option<(BootInstant, CancellationToken)>,
    busy_at: Option<BootInstant>,
    /// The last known holder, and when it was reported.
    holder: Option<Box<(StoredLock, BootInstant)>>,
    /// When the current series of failed requests began, and the reason for the latest failure.
    /// `None` if the last request got a reply.
    missing_reply: Option<Box<(BootInstant, String)>>,
    /// Notifies the acquire task. `None` if no task is running.
    task: Option<Arc<Notify>>,
    /// Set when a lease is handed off to the last waiter. The acquire task drops this guard after
    /// it has left the backend's wait queue. The release of that lease waits for the drop before it
    /// returns.
    awaited_release: Option<DropGuard>,
}

#[must_use]
#[derive(Default)]
pub(super) enum Wake {
    #[default]
    Nobody,
    Task(Arc<Notify>),
    NewTask(Arc<Notify>),
}

#[derive(Default)]
pub(super) enum NextStep {
    /// Acquire the lock for this waiter.
    Waiter(Arc<Waiter>),
    /// Wait, because the first waiter is still trying to acquire the lock by itself.
    FirstTries,
    #[default]
    End,
}

impl WaitQueue {
    pub(super) fn with_first(waiter: Arc<Waiter>) -> Self {
        waiter.set_queued(true);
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

    /// Returns true if a new caller may send its own acquire request instead of queueing. Both
    /// conditions must hold:
    ///
    /// - The queue is idle, or the batch in flight covers all waiters and leaves room for more
    ///   holders (`has_room`).
    /// - For a semaphore, fewer than `permits` callers are already sending their own request
    ///   (`first_requests`). The server would refuse any more.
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

    pub(super) fn position_delay(&self) -> Duration {
        self.position_delay
    }

    pub(super) fn task(&self) -> Option<Arc<Notify>> {
        self.task.clone()
    }

    pub(super) fn waiters(&self) -> impl ExactSizeIterator<Item = &Arc<Waiter>> {
        self.waiters.iter()
    }

    /// Returns the waiter that the acquire task serves next. Returns `None` if the queue is empty,
    /// or if the first waiter is still requesting the lock itself.
    pub(super) fn first(&self) -> Option<Arc<Waiter>> {
        self.waiters.front().filter(|_| !self.first_tries).cloned()
    }

    pub(super) fn push(&mut self, waiter: Arc<Waiter>) -> Wake {
        waiter.set_queued(true);
        self.waiters.push_back(waiter);
        self.wake_if(self.waiters.len() == 1)
    }

    /// Records that `waiter` has stopped sending its own requests. The acquire task sends them from
    /// now on.
    pub(super) fn end_first_try(&mut self, waiter: &Arc<Waiter>) -> Wake {
        if !waiter.is_plain() {
            // A shared, semaphore or multi-key call is not in the queue yet: it joins only after
            // its own attempt. A later call may finish its attempt sooner, so insert this call by
            // its arrival time instead of appending it.
            let index = self.waiters.partition_point(|other| other.arrived <= waiter.arrived);
            waiter.set_queued(true);
            self.waiters.insert(index, Arc::clone(waiter));
        } else if self.waiters.front().is_some_and(|first| Arc::ptr_eq(first, waiter)) {
            self.first_tries = false;
        } else {
            // The acquire task has taken over, and has already served this waiter.
            return Wake::Nobody;
        }
        self.wake_if(true)
    }

    /// Removes a caller that timed out, was cancelled, or got the lock with its own request.
    pub(super) fn leave(&mut self, waiter: &Arc<Waiter>) -> Wake {
        let Some(index) = self.remove(waiter) else {
            return Wake::Nobody;
        };
        let was_trying = index == 0 && std::mem::take(&mut self.first_tries);
        // Wake the acquire task so that it serves the next waiter, or exits if no waiter needs it.
        self.wake_if(was_trying || !self.needs_task())
    }

    /// Marks a timed-out waiter as overdue, and wakes the acquire task to make one last attempt.
    /// Returns `None` if the waiter should give up now instead.
    pub(super) fn request_last_reply(&mut self, waiter: &Arc<Waiter>, now: BootInstant) -> Option<Wake> {
        let goes_on = self.waiters.len() > 1;
        // `is_in_batch` means that a request for this waiter is in flight. The waiter then waits
        // for the reply, even if the lock was recently reported as held. If it gave up now, its
        // grant would go unused, and under high contention that would happen to most grants.
        let is_in_batch = self.batch_end.is_some_and(|end| waiter.arrived <= end);
        if !self.awaits_reply(waiter) || (goes_on && !is_in_batch && self.is_busy_at(now)) {
            return None;
        }
        waiter.mark_overdue();
        self.overdue.push_back(Arc::clone(waiter));
        Some(self.wake_if(true))
    }

    /// Returns true if `waiter` is in this queue and somebody still requests the lock, so that a
    /// reply may arrive: either the first waiter by itself (`first_tries`), or the acquire task.
    pub(super) fn awaits_reply(&self, waiter: &Arc<Waiter>) -> bool {
        waiter.is_queued() && (self.first_tries || self.task.is_some())
    }

    /// Returns the acquire task's next step. After [`NextStep::End`], a waiter that arrives later
    /// starts a new task.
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

    /// Takes the `awaited_release` guard. The acquire task must drop it once it has left the
    /// backend's wait queue, or when a new waiter arrives.
    pub(super) fn take_awaited_release(&mut self) -> Option<DropGuard> {
        self.awaited_release.take()
    }

    /// Records that `task` has ended. Returns true if it ended unexpectedly, for example in a
    /// panic, before it got [`NextStep::End`].
    pub(super) fn task_ended(&mut self, task: &Arc<Notify>) -> bool {
        self.task.take_if(|current| Arc::ptr_eq(current, task)).is_some()
    }

    /// Lets the acquire task serve the first waiter, although that waiter's own request has not
    /// ended. The waiter uses whichever grant comes first.
    pub(super) fn take_over(&mut self) {
        self.first_tries = false;
    }

    /// Selects up to `room` waiters, other than `except`, for one batch of acquire requests. They
    /// stay queued. Call [`end_batch`](Self::end_batch) when the requests have ended.
    pub(super) fn begin_batch(&mut self, except: &Arc<Waiter>, room: usize) -> Vec<Arc<Waiter>> {
        let room = self.batch_limit.map_or(room, |limit| limit.min(room));
        let others = self.waiters.iter().filter(|waiter| !Arc::ptr_eq(waiter, except));
        let batch: Vec<_> = others.take(room).cloned().collect();
        self.position_delay = Duration::ZERO;
        self.has_room = (1..room).contains(&batch.len());
        self.batch_end = batch.iter().map(|waiter| waiter.arrived).max();
        batch
    }

    /// Ends a batch of acquire requests and sets the size limit for the next batch. `admitted`
    /// counts the grants, and `refused_after` is the time until the first refusal.
    pub(super) fn end_batch(&mut self, admitted: usize, refused_after: Option<Duration>) {
        let is_limited = refused_after.is_some() || self.batch_limit == Some(admitted);
        self.batch_limit = is_limited.then(|| MIN_BATCH_LIMIT.max(2 * admitted));
        self.position_delay = refused_after.unwrap_or_default();
        (self.has_room, self.batch_end) = (false, None);
    }

    /// Removes `waiter`, which got the lock, and records `holder` as the current holder. Returns
    /// the number of remaining waiters that have not timed out, capped at `max`. Returns `None` if
    /// `waiter` had already left.
    pub(super) fn take(
        &mut self,
        waiter: &Arc<Waiter>,
        holder: &StoredLock,
        now: BootInstant,
        max: usize,
    ) -> Option<usize> {
        self.remove(waiter)?;
        (self.holder, self.missing_reply) = (Some(Box::new((holder.clone(), now))), None);
        let in_time = self.waiters.iter().filter(|other| !other.is_overdue());
        Some(in_time.take(max).count())
    }

    /// Removes and returns the first waiter if `can_use` accepts it. If that empties the queue,
    /// also returns a token that is cancelled once the acquire task has left the backend's wait
    /// queue.
    pub(super) fn take_for_hand_off(
        &mut self,
        can_use: impl Fn(&Waiter) -> bool,
    ) -> Option<(Arc<Waiter>, Option<CancellationToken>, Wake)> {
        let waiter = self.first().filter(|waiter| can_use(waiter))?;
        self.remove(&waiter);
        if !self.waiters.is_empty() || self.task.is_none() {
            return Some((waiter, None, Wake::Nobody));
        }
        let guard = self.awaited_release.take();
        let released = guard.map_or_else(CancellationToken::new, DropGuard::disarm);
        self.awaited_release = Some(released.clone().drop_guard());
        Some((waiter, Some(released), self.wake_if(true)))
    }

    /// Returns true if a grant for a request sent at `sent` would be too old for one of the
    /// first `count` waiters.
    pub(super) fn has_newer_than(&self, sent: BootInstant, count: usize) -> bool {
        let issued_after = self.last_release.as_ref().map_or(sent, |(began, _)| sent.max(*began));
        let waiter = self.waiters.iter().take(count).next_back();
        waiter.is_some_and(|waiter| !waiter.may_use_grant(issued_after))
    }

    pub(super) fn has_overdue(&self) -> bool {
        !self.overdue.is_empty()
    }

    pub(super) fn remove_overdue(&mut self) -> Vec<Arc<Waiter>> {
        let overdue = std::mem::take(&mut self.overdue);
        self.remove_all(overdue.into())
    }

    /// Scans the whole queue, so use it only for rare events such as a shutdown.
    pub(super) fn remove_if(&mut self, which: impl Fn(&Waiter) -> bool) -> Vec<Arc<Waiter>> {
        self.remove_all(self.waiters.iter().filter(|waiter| which(waiter)).cloned().collect())
    }

    /// Removes `waiters`, and returns those that were still queued.
    fn remove_all(&mut self, mut waiters: Vec<Arc<Waiter>>) -> Vec<Arc<Waiter>> {
        waiters.retain(|waiter| {
            let index = self.remove(waiter);
            self.first_tries &= index != Some(0);
            index.is_some()
        });
        waiters
    }

    /// Returns the index that `waiter` had, or `None` if it was not queued.
    fn remove(&mut self, waiter: &Arc<Waiter>) -> Option<usize> {
        let index = self.index_of(waiter)?;
        self.waiters.remove(index);
        waiter.set_queued(false);
        while self.overdue.front().is_some_and(|first| !first.is_queued()) {
            self.overdue.pop_front();
        }
        Some(index)
    }

    pub(super) fn record_busy(&mut self, holder: Option<&StoredLock>, now: BootInstant) {
        self.busy_at = Some(now);
        self.holder = holder.map(|holder| Box::new((holder.clone(), now)));
        self.missing_reply = None;
    }

    pub(super) fn record_missing_reply(&mut self, sent: BootInstant, reason: &str) {
        reason.clone_into(
            &mut self
                .missing_reply
                .get_or_insert_with(|| Box::new((sent, String::new())))
                .1,
        );
    }

    pub(super) fn record_reply(&mut self) {
        self.missing_reply = None;
    }

    pub(super) fn missing_reply(&self) -> Option<(BootInstant, String)> {
        self.missing_reply.as_deref().cloned()
    }

    /// Returns the last known holder, with its remaining ttl at `now`.
    pub(super) fn holder(&self, now: BootInstant) -> Option<StoredLock> {
        let (mut holder, at) = self.holder.as_deref()?.clone();
        holder.remaining = holder.remaining.map(|left| left.saturating_sub(now.since(at)));
        Some(holder)
    }

    pub(super) fn is_busy_at(&self, now: BootInstant) -> bool {
        self.was_busy_within(BUSY_REPLY_LIFETIME, now)
    }

    pub(super) fn was_busy_within(&self, time: Duration, now: BootInstant) -> bool {
        self.busy_at.is_some_and(|at| now < at.plus(time))
    }

    pub(super) fn was_busy_since(&self, time: BootInstant) -> bool {
        self.busy_at >= Some(time)
    }

    fn index_of(&self, waiter: &Arc<Waiter>) -> Option<usize> {
        if self.waiters.front().is_some_and(|first| Arc::ptr_eq(first, waiter)) {
            return Some(0);
        }
        if !waiter.is_queued() {
            return None;
        }
        // The waiters are only almost sorted by arrival time, so a binary search gives just a
        // guess. Search outwards from there. Scanning from the front for every waiter would take
        // quadratic time.
        let guess = self.waiters.partition_point(|other| other.arrived < waiter.arrived);
        let is_at = |index: &usize| self.waiters.get(*index).is_some_and(|other| Arc::ptr_eq(other, waiter));
        (0..self.waiters.len())
            .flat_map(|distance| [guess + distance, guess.wrapping_sub(distance + 1)])
            .find(is_at)
    }

    /// Returns true if any waiter relies on the acquire task to send its requests.
    fn needs_task(&self) -> bool {
        self.waiters.len() > usize::from(self.first_tries)
    }

    /// Returns which acquire task to start or wake. A running task is woken only if `must_notify`
    /// is set.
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
            let (waiter, _) = Waiter::new(key.clone().into(), &options, Telemetry::DISABLED, started, started);
            drop(queue.push(waiter));
        }
        let waiters = queue.waiters().cloned().collect();
        (queue, waiters)
    }

    /// Otherwise all grants are wasted under high contention, because each batch serves the calls
    /// that are about to time out.
    #[test]
    fn a_waiter_whose_request_is_on_its_way_waits_for_the_reply_and_a_later_one_does_not() {
        let ((mut queue, waiters), now) = (queue_of(3), BootInstant::from_nanos(3));
        queue.record_busy(None, now);
        assert_eq!(queue.begin_batch(&waiters[0], 1).len(), 1);
        assert!(queue.request_last_reply(&waiters[1], now).is_some());
        assert!(queue.request_last_reply(&waiters[2], now).is_none());
    }

    #[test]
    fn a_waiter_counts_as_overdue_only_while_it_is_queued() {
        let ((mut queue, waiters), now) = (queue_of(4), BootInstant::from_nanos(4));
        for waiter in &waiters[..3] {
            assert!(queue.request_last_reply(waiter, now).is_some());
        }
        drop(queue.leave(&waiters[1]));
        let refused: Vec<_> = queue.remove_overdue().iter().map(|waiter| waiter.arrived).collect();
        assert_eq!(refused, [waiters[0].arrived, waiters[2].arrived]);
        assert!(!queue.has_overdue());
        assert!(queue.request_last_reply(&waiters[3], now).is_some() && queue.has_overdue());
        drop(queue.leave(&waiters[3]));
        assert!(!queue.has_overdue());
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
