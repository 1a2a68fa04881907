//! Lets one task at a time ask for a busy lock.
//!
//! Calls for several locks have a task for each set of keys. If 1,000 sets have one busy key in common, 1,000 tasks would poll it, and
//! each request would read 1,000 queue positions on the server. So they take turns, the oldest call first.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};

use crate::background::clock::BootInstant;
use crate::holder::StoredLock;
use crate::key::{Key, Keys};
use crate::mutex::Mutex;
use crate::options::LockMode;

/// For so long after a reply about a lock, the server counts as up. The task whose turn it is asks every 500 ms, by default.
const REPLY_LIFETIME: Duration = Duration::from_millis(700);

/// With a faster server, the message about a release comes as soon as a task could follow that release by a timer.
const FAR_AWAY: Duration = Duration::from_millis(8);

/// Further calls wait in their own futures. Tasks for all of them would overload the thread that renews leases, too.
const MAX_CALLS_WITH_TASKS: usize = 1_024;

/// When a call began, and a number that tells calls of one instant apart.
type Priority = (BootInstant, u64);

#[derive(Default)]
pub(super) struct Turns {
    by_name: Mutex<HashMap<String, TurnQueue>>,
}

/// The tasks behind the one whose turn it is. That one keeps its turn if an older call comes, because it has a position on the server.
#[derive(Default)]
struct TurnQueue {
    /// Wakes the task whose turn it is.
    current: Arc<Notify>,
    waiting: BTreeMap<Priority, WaitingTask>,
    /// The sum of their calls.
    calls: u64,
    last_number: u64,
    /// The holder that the server has last named to one of the tasks, and when.
    holder: Option<(StoredLock, BootInstant)>,
    /// That reply took at least [`FAR_AWAY`].
    is_far_away: bool,
    /// A lease of this process is about to be released, or may be. A request right behind that release saves a round trip.
    expects_release: bool,
    entry: Entry,
}

/// Has a permit for each new call that may start a task. It is closed with its queue, because the calls that have the permits may wait
/// for other keys by then.
struct Entry(Arc<Semaphore>);

impl Entry {
    /// The calls without a permit. Each call has one reference.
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
    /// It may send one request out of turn.
    may_try: bool,
}

/// What a task may do now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    /// Join the backend's queue. It reports the calls that wait behind it, too, for operators.
    Queue {
        calls_behind: u64,
    },
    /// Send one request without that: the lock has room.
    TryOnce,
    Wait,
}

/// A task's turn to ask for one lock, present or future. A drop passes it on.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    name: String,
    priority: Priority,
}

/// The name of the turns at a key. A writer must have a position of its own, or readers behind those of this process would pass it.
pub(super) fn turn_name(key: &Key, mode: LockMode) -> String {
    format!("{}\n{mode:?}", key.name())
}

impl Turns {
    /// Returns the holder of one of `keys` if tasks of this process take turns at it, and the server has just replied to one of them.
    pub(super) fn known_holder(&self, keys: &Keys, mode: LockMode, now: BootInstant) -> Option<StoredLock> {
        let by_name = self.by_name.lock();
        if by_name.is_empty() {
            return None;
        }
        keys.all().iter().enumerate().find_map(|(key_index, key)| {
            let (holder, at) = by_name.get(&turn_name(key, mode))?.holder.as_ref()?;
            (now < at.plus(REPLY_LIFETIME)).then(|| StoredLock {
                value: holder.value.clone(),
                remaining: holder
                    .remaining
                    .map(|remaining| remaining.saturating_sub(now.since(*at))),
                key_index,
            })
        })
    }

    /// Returns the semaphore that a new call must pass, if tasks of this process take turns at one of `keys`.
    pub(super) fn entry(&self, keys: &Keys, mode: LockMode) -> Option<Arc<Semaphore>> {
        let by_name = self.by_name.lock();
        if by_name.is_empty() {
            return None;
        }
        let queues = keys.all().iter().filter_map(|key| by_name.get(&turn_name(key, mode)));
        let longest = queues.max_by_key(|queue| queue.waiting.len())?;
        Some(Arc::clone(&longest.entry.0))
    }

    /// Wakes the tasks whose turn it is at `keys`, which a lease of this process is about to release.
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

    /// Queues for the lock `name`. `wake` is notified when the turn has come, unless that is at once.
    pub(super) fn join(&self, name: &str, started: BootInstant, wake: &Arc<Notify>) -> Turn<'_> {
        let mut by_name = self.by_name.lock();
        let priority = if let Some(queue) = by_name.get_mut(name) {
            queue.last_number += 1;
            let priority = (started, queue.last_number);
            queue.waiting.insert(
                priority,
                WaitingTask {
                    wake: Arc::clone(wake),
                    calls: 0,
                    may_try: false,
                },
            );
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
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn has_come(&self) -> bool {
        let by_name = self.turns.by_name.lock();
        by_name
            .get(&self.name)
            .is_some_and(|queue| !queue.waiting.contains_key(&self.priority))
    }

    /// `calls`: how many this task has.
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
        let (before, may_try) = (
            std::mem::replace(&mut task.calls, calls),
            std::mem::take(&mut task.may_try),
        );
        queue.calls = queue.calls - before + calls;
        let current = Arc::clone(&queue.current);
        drop(by_name);
        if calls > before {
            current.notify_one();
        }
        if may_try { Permission::TryOnce } else { Permission::Wait }
    }

    /// Records who holds the lock now, and how long the server took to say so.
    pub(super) fn record_reply(&self, holder: StoredLock, latency: Duration, now: BootInstant) {
        if let Some(queue) = self.turns.by_name.lock().get_mut(&self.name) {
            (queue.holder, queue.is_far_away) = (Some((holder, now)), latency >= FAR_AWAY);
        }
    }

    /// Returns true once if the turn has come, and a release of this process should be sent before the task's next request.
    pub(super) fn take_expected_release(&self) -> bool {
        let mut by_name = self.turns.by_name.lock();
        by_name
            .get_mut(&self.name)
            .filter(|queue| !queue.waiting.contains_key(&self.priority))
            .is_some_and(|queue| std::mem::take(&mut queue.expects_release))
    }

    /// Lets the next `count` tasks ask together, because the lock has room for them.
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
