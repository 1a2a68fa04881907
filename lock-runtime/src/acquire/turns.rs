//! Lets only one task at a time poll a contended lock.
//!
//! A process has one acquire task for each set of keys that its calls wait for. If 1,000 sets
//! shared one contended key, 1,000 tasks would poll it, and each request would read 1,000 wait
//! queue positions on the server. So the tasks take turns, oldest call first.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};

use crate::background::clock::BootInstant;
use crate::holder::StoredLock;
use crate::key::{Key, Keys};
use crate::mutex::Mutex;
use crate::options::LockMode;

/// How long to remember the holder that the server last reported. This exceeds the default poll
/// interval of 500 ms, so the next reply arrives before the entry expires.
const REPLY_LIFETIME: Duration = Duration::from_millis(700);

/// At or above this latency, a task sends its acquire right after this process releases the lock,
/// instead of waiting for the server's notification.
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

/// The tasks that wait for their turn to poll one lock. The polling task keeps its turn even if an
/// older call arrives, because that task has a position in the server's wait queue.
#[derive(Default)]
struct TurnQueue {
    /// Wakes the task whose turn it is.
    current: Arc<Notify>,
    waiting: BTreeMap<Priority, WaitingTask>,
    /// The total number of calls that the tasks in `waiting` serve.
    calls: u64,
    last_number: u64,
    /// The holder that the server last reported to one of the tasks, and when.
    holder: Option<(StoredLock, BootInstant)>,
    is_far_away: bool,
    /// True if this process may be about to release the lock. The polling task then pipelines its
    /// acquire after the release, which saves a round trip.
    expects_release: bool,
    entry: Entry,
}

/// Limits how many calls for this key may start an acquire task.
///
/// Once no task polls the key, the `Entry` is dropped and lets all blocked calls through. Otherwise
/// calls that now wait for other keys would keep their permits and block the rest.
struct Entry(Arc<Semaphore>);

impl Entry {
    /// Counts the calls that wait for a permit. This `Entry` and each call, with or without a
    /// permit, hold one reference to the semaphore.
    fn waiting_calls(&self) -> u64 {
        let with_permit = MAX_CALLS_WITH_TASKS - self.0.available_permits();
        (Arc::strong_count(&self.0) - 1).saturating_sub(with_permit) as u64
    }
}

impl Default for Entry {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_CALLS_WITH_TASKS)))
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.0.close();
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
    /// It is this task's turn, so it may join the backend's wait queue. `calls_behind` tells
    /// operators how many local calls wait behind the task.
    Queue {
        calls_behind: u64,
    },
    /// Send one request without joining the wait queue, because the lock has room for more holders.
    TryOnce,
    Wait,
}

/// A task's current or future turn to poll one lock. Dropping it passes the turn on.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    pub(super) name: String,
    priority: Priority,
}

/// Returns the name under which tasks take turns to poll `key`. The name includes the mode, so
/// readers and writers take turns separately. If a writer had to wait for a reader's turn to end,
/// it would be missing from the server's wait queue, and later readers could overtake it.
pub(super) fn turn_name(key: &Key, mode: LockMode) -> String {
    format!("{}\n{mode:?}", key.name())
}

impl Turns {
    /// Returns the holder of one of `keys`, if the server has reported it recently. Holders are
    /// known only for keys that this process's tasks poll in turns.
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

    /// Picks the key with the most waiting tasks, and returns its [`Entry`] semaphore. Returns
    /// `None` if none of `keys` has a [`TurnQueue`].
    pub(super) fn entry(&self, keys: &Keys, mode: LockMode) -> Option<Arc<Semaphore>> {
        let by_name = self.by_name.lock();
        if by_name.is_empty() {
            return None;
        }
        let queues = keys.all().iter().filter_map(|key| by_name.get(&turn_name(key, mode)));
        let longest = queues.max_by_key(|queue| queue.waiting.len())?;
        Some(Arc::clone(&longest.entry.0))
    }

    /// Called just before this process releases `keys`. If the server is slow, wakes the tasks that
    /// wait for these keys, so that their acquires arrive right after the release.
    pub(super) fn release_begins(&self, keys: &Keys, mode: LockMode) {
        if !keys.are_several() || mode != LockMode::Exclusive {
            return;
        }
        let (mut by_name, mut woken) = (self.by_name.lock(), Vec::new());
        if by_name.is_empty() {
            return;
        }
        for key in keys.all() {
            if let Some(queue) = by_name.get_mut(&turn_name(key, mode)).filter(|queue| queue.is_far_away) {
                queue.expects_release = true;
                woken.push(Arc::clone(&queue.current));
            }
        }
        drop(by_name);
        woken.iter().for_each(|task| task.notify_one());
    }

    /// Puts a task in line for its turn to poll the lock `name`. `wake` is notified when the turn
    /// comes, unless it comes immediately.
    pub(super) fn join(&self, name: &str, started: BootInstant, wake: &Arc<Notify>) -> Turn<'_> {
        let mut by_name = self.by_name.lock();
        let priority = if let Some(queue) = by_name.get_mut(name) {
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
            by_name.entry(name.to_owned()).or_default().current = Arc::clone(wake);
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

    /// Returns what this task may do now, and records how many calls it serves.
    pub(super) fn check(&self, calls: u64) -> Permission {
        let mut by_name = self.turns.by_name.lock();
        let Some(queue) = by_name.get_mut(&self.name) else {
            return Permission::Wait;
        };
        let Some(task) = queue.waiting.get_mut(&self.priority) else {
            return Permission::Queue {
                calls_behind: queue.calls + queue.entry.waiting_calls(),
            };
        };
        let before = std::mem::replace(&mut task.calls, calls);
        let may_try = std::mem::take(&mut task.may_try);
        queue.calls = queue.calls - before + calls;
        let current = Arc::clone(&queue.current);
        drop(by_name);
        if calls > before {
            current.notify_one();
        }
        if may_try { Permission::TryOnce } else { Permission::Wait }
    }

    pub(super) fn record_reply(&self, holder: StoredLock, latency: Duration, now: BootInstant) {
        if let Some(queue) = self.turns.by_name.lock().get_mut(&self.name) {
            (queue.holder, queue.is_far_away) = (Some((holder, now)), latency >= FAR_AWAY);
        }
    }

    /// Returns true, once per release, if this process is about to release the lock and this task
    /// is the one that polls it.
    pub(super) fn take_expected_release(&self) -> bool {
        let mut by_name = self.turns.by_name.lock();
        by_name
            .get_mut(&self.name)
            .filter(|queue| !queue.waiting.contains_key(&self.priority))
            .is_some_and(|queue| std::mem::take(&mut queue.expects_release))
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
            (queue.current, queue.expects_release) = (Arc::clone(&wake), queue.is_far_away);
            drop(by_name);
            wake.notify_one();
        } else {
            let unused = by_name.remove(&self.name);
            drop(by_name);
            drop(unused);
        }
    }
}
