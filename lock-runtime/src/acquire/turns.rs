//! Lets only one task at a time poll a contended lock.
//!
//! Calls that wait for the keys `[a, b]` and `[a, c]` have separate acquire tasks, and both tasks
//! poll `a`. With many tasks, the polls would overload the server. So the tasks take turns, oldest
//! call first.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::acquire::first_request_limits::{Limit, Permit};
use crate::acquire::grant_pace::{GrantPace, SHORT_BODY};
use crate::background::clock::{BootInstant, Clock};
use crate::background::runtime::BackgroundRuntime;
use crate::holder::{StoredLock, token_of};
use crate::key::{Key, Keys};
use crate::mutex::Mutex;
use crate::options::LockMode;

/// How long to remember the holder that the server last reported. Longer than the default poll
/// interval (500 ms), so that the holder stays known between polls.
const REPLY_LIFETIME: Duration = Duration::from_millis(700);

/// At or above this latency, a waiting task saves a round trip: it sends its acquire right after
/// this process's release, without waiting for a notification.
const FAR_AWAY: Duration = Duration::from_millis(8);

/// How many calls for one contended key may have an acquire task at the same time. More tasks would
/// overload the background thread, which also renews leases.
const MAX_CALLS_WITH_TASKS: usize = 1_024;

/// A call's start time, and a sequence number that breaks ties.
type Priority = (BootInstant, u64);

#[derive(Default)]
pub(super) struct Turns {
    by_name: Mutex<HashMap<String, TurnQueue>>,
}

/// The acquire tasks that wait for their turn to poll one lock. The task that is polling keeps its
/// turn even if a task with an older call arrives, because it already has a position in the
/// server's wait queue.
///
/// The queue lasts as long as a call has a [`Ticket`] for it, even if no task polls. In an
/// overloaded process, all tasks can end before the next calls run. Without the queue, all of those
/// calls would then send a request at once.
struct TurnQueue {
    /// Wakes the task whose turn it is. `None` if no task polls the lock.
    current: Option<Arc<Notify>>,
    waiting: BTreeMap<Priority, WaitingTask>,
    /// The total number of calls that the tasks in `waiting` serve.
    calls: u64,
    /// Tells the task whose turn it is that `calls` has grown.
    more_calls: Arc<Notify>,
    last_number: u64,
    /// The holder that the server last reported to one of the tasks, and when.
    holder: Option<(StoredLock, BootInstant)>,
    /// How long the request took that reported `holder`.
    latency: Duration,
    /// The time by which this process is expected to have released the lock. The polling task sends
    /// no acquire before then, so that its acquire follows the release and saves a round trip.
    release_expected_by: Option<BootInstant>,
    pace: GrantPace,
    /// Limits how many calls for this key have an acquire task. It can stall only while no task
    /// polls: then the permits are with calls that are not being polled.
    task_permits: Arc<Limit>,
    tickets: usize,
}

impl TurnQueue {
    fn new() -> Self {
        Self {
            current: None,
            waiting: BTreeMap::new(),
            calls: 0,
            more_calls: Arc::default(),
            last_number: 0,
            holder: None,
            latency: Duration::ZERO,
            release_expected_by: None,
            pace: GrantPace::default(),
            task_permits: Limit::for_one_lock(MAX_CALLS_WITH_TASKS),
            tickets: 0,
        }
    }

    /// Counts the calls that wait for a permit.
    fn calls_without_task(&self) -> u64 {
        self.tickets.saturating_sub(self.task_permits.permits_in_use()) as u64
    }

    fn len(&self) -> u64 {
        self.waiting.len() as u64 + self.calls_without_task()
    }

    fn is_unused(&self) -> bool {
        self.current.is_none() && self.tickets == 0
    }
}

/// A call's place in line for starting an acquire task that polls a contended key.
///
/// The call passes the ticket on to its task. Drop it as soon as something other than that key
/// delays the call, or it would block calls that could get their locks.
pub(crate) struct Ticket {
    turns: Arc<Turns>,
    pub(super) name: String,
    task_permits: Arc<Limit>,
    permit: Option<Permit>,
}

impl Ticket {
    /// Waits until the key has fewer than [`MAX_CALLS_WITH_TASKS`] tasks. Returns false if that is
    /// not before `until`.
    pub(super) async fn admit(&mut self, background: &BackgroundRuntime, until: BootInstant) -> bool {
        let passed = Arc::clone(&self.task_permits).pass(background, until).await;
        passed.map(|permit| self.permit = permit).is_ok()
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut by_name = self.turns.by_name.lock();
        if let Some(queue) = by_name.get_mut(&self.name) {
            queue.tickets -= 1;
            if queue.is_unused() {
                by_name.remove(&self.name);
            }
        }
    }
}

struct WaitingTask {
    wake: Arc<Notify>,
    calls: u64,
    /// The task may send one request although it is not its turn to poll.
    may_try: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    /// This task may join the backend's wait queue. `calls_behind` counts the local calls that wait
    /// behind this task.
    Queue {
        calls_behind: u64,
    },
    /// Send one request without joining the wait queue, because the lock has room for more holders.
    TryOnce,
    Wait,
}

/// An acquire task's place in the queue for polling one lock. Dropping it lets the next task poll.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    pub(super) name: String,
    priority: Priority,
}

/// Returns the name of the [`TurnQueue`] for `key`. The name includes `mode`, so that readers and
/// writers take turns separately.
///
/// Only the task whose turn it is joins the server's wait queue. If a writer had to wait for a
/// reader's turn to end, the server would not know about the writer, and later readers could
/// overtake it.
pub(super) fn turn_name(key: &Key, mode: LockMode) -> String {
    format!("{}\n{mode:?}", key.name())
}

impl Turns {
    /// Returns the holder of one of `keys`, if a recent poll has reported one.
    pub(super) fn known_holder(&self, keys: &Keys, mode: LockMode, now: BootInstant) -> Option<StoredLock> {
        let by_name = self.by_name.lock();
        if by_name.is_empty() {
            return None;
        }
        keys.all().iter().enumerate().find_map(|(key_index, key)| {
            let (holder, at) = by_name.get(&turn_name(key, mode))?.holder.as_ref()?;
            (now < at.plus(REPLY_LIFETIME)).then(|| StoredLock {
                remaining: holder.remaining.map(|left| left.saturating_sub(now.since(*at))),
                key_index,
                ..holder.clone()
            })
        })
    }

    /// Returns a ticket for the most contended of `keys`, or `None` if none is known to be
    /// contended.
    pub(super) fn ticket(self: &Arc<Self>, keys: &Keys, mode: LockMode) -> Option<Box<Ticket>> {
        let mut by_name = self.by_name.lock();
        if by_name.is_empty() {
            return None;
        }
        let names = keys.all().iter().map(|key| turn_name(key, mode));
        let lengths = names.filter_map(|name| Some((by_name.get(&name).map(TurnQueue::len)?, name)));
        let (_, name) = lengths.max_by_key(|(len, _)| *len)?;
        let queue = by_name.get_mut(&name)?;
        queue.tickets += 1;
        Some(Box::new(Ticket {
            turns: Arc::clone(self),
            task_permits: Arc::clone(&queue.task_permits),
            name,
            permit: None,
        }))
    }

    /// Call this just before releasing `keys`. If the latency is high, it wakes the waiting tasks
    /// early, so that their acquires arrive right after the release.
    pub(super) fn release_begins(&self, keys: &Keys, mode: LockMode, clock: Clock) {
        if !keys.are_several() || mode != LockMode::Exclusive {
            return;
        }
        let (mut by_name, mut woken) = (self.by_name.lock(), Vec::new());
        if by_name.is_empty() {
            return;
        }
        for key in keys.all() {
            if let Some(queue) = by_name
                .get_mut(&turn_name(key, mode))
                .filter(|queue| queue.latency >= FAR_AWAY)
            {
                queue.release_expected_by = Some(clock.now().plus(SHORT_BODY));
                woken.extend(queue.current.clone());
            }
        }
        drop(by_name);
        woken.iter().for_each(|task| task.notify_one());
    }

    /// Puts a task in line for its turn to poll the lock `name`. `wake` is notified when the turn
    /// comes, unless it comes immediately.
    pub(super) fn join(&self, name: &str, started: BootInstant, wake: &Arc<Notify>) -> Turn<'_> {
        let mut by_name = self.by_name.lock();
        let queue = by_name.entry(name.to_owned()).or_insert_with(TurnQueue::new);
        let priority = if queue.current.is_some() {
            queue.last_number += 1;
            let priority = (started, queue.last_number);
            let task = WaitingTask {
                wake: Arc::clone(wake),
                calls: 0,
                may_try: false,
            };
            queue.waiting.insert(priority, task);
            priority
        } else {
            queue.current = Some(Arc::clone(wake));
            queue.task_permits.expect_delay(true);
            (started, 0)
        };
        Turn {
            turns: self,
            name: name.to_owned(),
            priority,
        }
    }
}

impl Turn<'_> {
    pub(super) fn has_come(&self) -> bool {
        let by_name = self.turns.by_name.lock();
        by_name
            .get(&self.name)
            .is_some_and(|queue| !queue.waiting.contains_key(&self.priority))
    }

    /// Returns the signal that more calls wait behind this task, if its turn has come.
    pub(super) fn more_calls(&self) -> Option<Arc<Notify>> {
        let by_name = self.turns.by_name.lock();
        let queue = by_name.get(&self.name)?;
        (!queue.waiting.contains_key(&self.priority)).then(|| Arc::clone(&queue.more_calls))
    }

    /// Returns what this task may do now, and records how many calls it serves.
    pub(super) fn check(&self, calls: u64) -> Permission {
        let mut by_name = self.turns.by_name.lock();
        let Some(queue) = by_name.get_mut(&self.name) else {
            return Permission::Wait;
        };
        let Some(task) = queue.waiting.get_mut(&self.priority) else {
            return Permission::Queue {
                calls_behind: queue.calls + queue.calls_without_task(),
            };
        };
        let before = std::mem::replace(&mut task.calls, calls);
        let may_try = std::mem::take(&mut task.may_try);
        queue.calls = queue.calls - before + calls;
        let more_calls = Arc::clone(&queue.more_calls);
        drop(by_name);
        if calls > before {
            more_calls.notify_one();
        }
        if may_try { Permission::TryOnce } else { Permission::Wait }
    }

    /// Records that a request was refused because of `holder`.
    pub(super) fn record_refusal(&self, holder: StoredLock, latency: Duration, now: BootInstant) {
        if let Some(queue) = self.turns.by_name.lock().get_mut(&self.name) {
            if queue
                .holder
                .as_ref()
                .is_some_and(|(last, _)| token_of(&last.value) != token_of(&holder.value))
            {
                queue.pace.record_other_holder();
            }
            (queue.holder, queue.latency) = (Some((holder, now)), latency);
        }
    }

    /// Records that a waiter is about to become the `holder`. If `is_paced`, the next task waits
    /// for its release.
    pub(super) fn record_grant(&self, holder: StoredLock, is_paced: bool, latency: Duration, now: BootInstant) {
        if let Some(queue) = self.turns.by_name.lock().get_mut(&self.name) {
            (queue.holder, queue.latency) = (Some((holder, now)), latency);
            let expects_release = is_paced && latency >= FAR_AWAY;
            queue.release_expected_by = expects_release.then(|| now.plus(queue.pace.record(latency, now)));
        }
    }

    /// Returns how long the last request for this lock took, whichever task sent it.
    pub(super) fn latency(&self) -> Duration {
        let by_name = self.turns.by_name.lock();
        by_name.get(&self.name).map_or(Duration::ZERO, |queue| queue.latency)
    }

    /// Returns how much longer to wait for a release by this process, or `None` if none is expected
    /// or it is not this task's turn.
    pub(super) fn time_to_release(&self, now: BootInstant) -> Option<Duration> {
        let by_name = self.turns.by_name.lock();
        let queue = by_name.get(&self.name)?;
        let expected = queue.release_expected_by.filter(|expected| now < *expected)?;
        (!queue.waiting.contains_key(&self.priority)).then(|| expected.since(now))
    }

    /// Lets the next `count` tasks send requests concurrently, because the lock has room for them.
    pub(super) fn let_others_try(&self, count: usize) {
        let mut by_name = self.turns.by_name.lock();
        let tasks = by_name
            .get_mut(&self.name)
            .into_iter()
            .flat_map(|queue| queue.waiting.values_mut());
        let admit = |task: &mut WaitingTask| {
            task.may_try = true;
            Arc::clone(&task.wake)
        };
        let woken: Vec<_> = tasks.take(count).map(admit).collect();
        drop(by_name);
        woken.iter().for_each(|task| task.notify_one());
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut by_name = self.turns.by_name.lock();
        let Some(queue) = by_name.get_mut(&self.name) else {
            return;
        };
        if let Some(task) = queue.waiting.remove(&self.priority) {
            queue.calls -= task.calls;
        } else if let Some((_, WaitingTask { wake, calls, .. })) = queue.waiting.pop_first() {
            queue.calls -= calls;
            queue.current = Some(Arc::clone(&wake));
            drop(by_name);
            wake.notify_one();
        } else {
            queue.current = None;
            queue.task_permits.expect_delay(false);
            if queue.is_unused() {
                by_name.remove(&self.name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    /// Returns the turn of a task that polls a key, and more tickets for that key than can be
    /// admitted.
    fn crowd<'a>(turns: &'a Arc<Turns>, keys: &Keys) -> (Turn<'a>, Vec<Ticket>) {
        let name = turn_name(keys.first(), LockMode::Exclusive);
        let turn = turns.join(&name, BootInstant::from_nanos(0), &Arc::default());
        let tickets = (0..=MAX_CALLS_WITH_TASKS).map(|_| *turns.ticket(keys, LockMode::Exclusive).unwrap());
        (turn, tickets.collect())
    }

    fn admit_at_once(tickets: &mut [Ticket], background: &BackgroundRuntime) -> usize {
        let until = background.clock.now().plus(Duration::from_secs(1));
        let admit = |ticket: &mut Ticket| ticket.admit(background, until).now_or_never();
        tickets.iter_mut().filter_map(admit).count()
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_on_tasks_lasts_until_the_last_ticket_is_dropped() {
        let background = BackgroundRuntime::on_caller_runtime(tokio::runtime::Handle::current());
        let (turns, keys) = (Arc::<Turns>::default(), Keys::from(Key::from("k")));
        let (turn, mut tickets) = crowd(&turns, &keys);
        drop(turn);
        assert_eq!(admit_at_once(&mut tickets, &background), MAX_CALLS_WITH_TASKS);
        drop(tickets);
        assert!(turns.ticket(&keys, LockMode::Exclusive).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn calls_that_are_not_polled_stop_counting_once_no_task_polls() {
        let background = BackgroundRuntime::on_caller_runtime(tokio::runtime::Handle::current());
        let (turns, keys) = (Arc::<Turns>::default(), Keys::from(Key::from("k")));
        let (turn, mut tickets) = crowd(&turns, &keys);
        admit_at_once(&mut tickets, &background);
        let (began, until) = (Instant::now(), background.clock.now().plus(Duration::from_secs(60)));
        let polls = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            drop(turn);
        };
        let last = async {
            assert!(tickets[MAX_CALLS_WITH_TASKS].admit(&background, until).await);
            began.elapsed().as_secs()
        };
        assert_eq!(tokio::join!(polls, last).1, 5);
    }
}
