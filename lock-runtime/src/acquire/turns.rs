//! Lets one task at a time ask for a busy lock.
//!
//! Calls for several locks have a task for each set of keys. If 1,000 sets have one busy key in common, 1,000 tasks would poll it, and
//! each request would read 1,000 queue positions on the server. So they take turns, the oldest call first.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::background::clock::BootInstant;

/// When a call began, and a number that tells calls of one instant apart.
type Priority = (BootInstant, u64);

#[derive(Default)]
pub(super) struct Turns {
    /// A std mutex, held for a few map operations. Nothing is woken under it.
    by_name: Mutex<BTreeMap<String, TurnQueue>>,
}

/// The tasks behind the one whose turn it is. That one keeps its turn if an older call comes, because it has a position on the server.
#[derive(Default)]
struct TurnQueue {
    /// Wakes the task whose turn it is.
    current: Arc<Notify>,
    /// How to wake each other task, and how many calls it has.
    waiting: BTreeMap<Priority, (Arc<Notify>, u64)>,
    /// The sum of those calls.
    calls: u64,
    last_number: u64,
}

/// A task's turn to ask for one lock, present or future. A drop passes it on.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    name: String,
    priority: Priority,
}

impl Turns {
    /// Queues for the lock `name`. `wake` is notified when the turn has come, unless that is at once.
    pub(super) fn join(&self, name: &str, started: BootInstant, wake: &Arc<Notify>) -> Turn<'_> {
        let mut by_name = self.by_name();
        let priority = if let Some(queue) = by_name.get_mut(name) {
            queue.last_number += 1;
            let priority = (started, queue.last_number);
            queue.waiting.insert(priority, (Arc::clone(wake), 0));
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

    fn by_name(&self) -> MutexGuard<'_, BTreeMap<String, TurnQueue>> {
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Turn<'_> {
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns how many calls wait behind this task, which reports them to the backend for operators. `None`: its turn has not come.
    /// `calls`: how many it has itself.
    pub(super) fn check(&self, calls: u64) -> Option<u64> {
        let mut by_name = self.turns.by_name();
        let queue = by_name.get_mut(&self.name)?;
        let Some((_, counted)) = queue.waiting.get_mut(&self.priority) else {
            return Some(queue.calls);
        };
        let before = std::mem::replace(counted, calls);
        queue.calls = queue.calls - before + calls;
        let current = Arc::clone(&queue.current);
        drop(by_name);
        if calls > before {
            current.notify_one();
        }
        None
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut by_name = self.turns.by_name();
        let Some(queue) = by_name.get_mut(&self.name) else {
            return;
        };
        if let Some((_, calls)) = queue.waiting.remove(&self.priority) {
            queue.calls -= calls;
        } else if let Some((_, (wake, calls))) = queue.waiting.pop_first() {
            queue.calls -= calls;
            queue.current = Arc::clone(&wake);
            drop(by_name);
            wake.notify_one();
        } else {
            by_name.remove(&self.name);
        }
    }
}
