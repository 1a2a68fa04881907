//! A caller's position in the queue of its key: joining, waiting, giving up.

use std::sync::Arc;
use std::time::Duration;

use crate::acquire::waiter::Waiter;
use crate::acquire::waiters::{KeyWaiters, remove_if_empty, start_task};
use crate::acquire::{Acquirer, task};
use crate::error::LockError;
use crate::holder::StoredLock;
use crate::lease::lease_owner::LeaseOwner;

/// The time that a caller waits for a last reply of the backend after its wait; the contract allows 1 s.
pub(crate) const REPLY_GRACE: Duration = Duration::from_millis(700);

/// A caller's queue position. A drop removes it. If the caller has got a lease meanwhile, the next waiter gets that.
pub(crate) struct QueuePosition<'a> {
    acquirer: &'a Acquirer,
    waiter: Arc<Waiter>,
    /// This caller came first, and sends its own requests. Nobody asks for the waiters behind it meanwhile.
    tries_itself: bool,
}

impl<'a> QueuePosition<'a> {
    /// Joins the queue at its end.
    pub(crate) fn join(acquirer: &'a Acquirer, waiter: Waiter) -> Self {
        let mut position = Self {
            acquirer,
            waiter: Arc::new(waiter),
            tries_itself: false,
        };
        let mut keys = acquirer.waiters.keys();
        // Checked under the mutex: a shutdown takes the mutex later, and finds every waiter that is not refused here.
        if acquirer.shared().is_closed_to(position.waiter.options.caller) {
            drop(keys);
            position.waiter.finish(Err(position.waiter.shut_down_error()));
            return position;
        }
        let Some(queue) = keys.get_mut(position.name()).filter(|queue| !queue.has_room) else {
            if !position.waiter.is_plain() {
                // Calls that can hold the lock together do not wait for each other's first requests.
                position.tries_itself = true;
                return position;
            }
            let queue = keys.entry(position.name().to_owned()).or_default();
            queue.waiters.push_back(Arc::clone(&position.waiter));
            queue.first_tries = true;
            position.tries_itself = true;
            return position;
        };
        queue.waiters.push_back(Arc::clone(&position.waiter));
        let new_task = queue.new_task();
        // The running task must learn of the first waiter.
        let is_next = new_task.is_none() && queue.waiters.len() == 1;
        let notified = queue.task.clone().filter(|_| is_next);
        drop(keys);
        start_task(new_task, position.name(), acquirer);
        if let Some(task) = notified {
            task.notify_one();
        }
        position
    }

    fn name(&self) -> &str {
        self.waiter.queue_name()
    }

    /// Returns true if the queue was empty, so that the caller must send its own requests.
    pub(crate) fn tries_itself(&self) -> bool {
        self.tries_itself
    }

    /// Records who was in the way of the caller's own request.
    pub(crate) fn record_holder(&self, holder: Option<StoredLock>) {
        if let Some(holder) = holder {
            self.waiter.busy_key.get_or_init(|| holder.key_index);
        }
    }

    /// Waits for the lock until the caller's wait is over.
    ///
    /// Cancel safe: a drop removes the queue position.
    pub(crate) async fn wait(mut self) -> Result<LeaseOwner, LockError> {
        if std::mem::take(&mut self.tries_itself) {
            self.join_queue();
        }
        let (waiter, clock) = (&self.waiter, self.acquirer.clock());
        let deadline = waiter.deadline();
        let mut next = deadline.min(waiter.backend_deadline(waiter.started()));
        loop {
            if let Ok(outcome) = self.acquirer.background().timeout_at(next, waiter.outcome()).await {
                return outcome;
            }
            let now = clock.now();
            if now >= deadline || self.acquirer.shared().is_closed_to(waiter.options.caller) {
                break;
            }
            // The wait for a holder may be longer than the wait for a backend that does not reply.
            let missing_reply = self.acquirer.waiters.missing_reply(self.name());
            let backend_deadline = waiter.backend_deadline(missing_reply.as_ref().map_or(now, |(since, _)| *since));
            if let Some((_, reason)) = missing_reply
                && now >= backend_deadline
            {
                return Err(task::backend_away_error(waiter.key(), reason));
            }
            next = deadline.min(backend_deadline);
        }
        if self.acquirer.shared().is_closed_to(waiter.options.caller) {
            return Err(waiter.shut_down_error());
        }
        // Otherwise another caller of this process has the lock, or will get it by a hand-off.
        if self.request_last_reply() {
            if let Ok(outcome) = self
                .acquirer
                .background()
                .timeout_at(deadline.plus(REPLY_GRACE), waiter.outcome())
                .await
            {
                return outcome;
            }
            if self.awaits_reply() {
                return Err(task::no_reply_error(waiter.key()));
            }
        }
        let now = clock.now();
        Err(waiter.conflict_error(now, self.acquirer.waiters.holder(self.name(), now)))
    }

    /// Asks for a last reply when the wait is over. Returns false if none is needed.
    fn request_last_reply(&self) -> bool {
        let now = self.acquirer.clock().now();
        let keys = self.acquirer.waiters.keys();
        let Some(queue) = keys.get(self.name()) else {
            return false;
        };
        let goes_on = queue.waiters.len() > 1;
        if !self.awaits_reply_in(queue) || (goes_on && queue.is_busy_at(now)) {
            return false;
        }
        let task = queue.task.clone();
        drop(keys);
        self.waiter.mark_overdue();
        if let Some(task) = task {
            task.notify_one();
        }
        true
    }

    /// Returns true if the caller is in the queue, and so needs a reply of the backend.
    fn awaits_reply(&self) -> bool {
        let keys = self.acquirer.waiters.keys();
        keys.get(self.name()).is_some_and(|queue| self.awaits_reply_in(queue))
    }

    fn awaits_reply_in(&self, queue: &KeyWaiters) -> bool {
        self.index_in(queue).is_some() && (queue.first_tries || queue.task.is_some())
    }

    fn index_in(&self, queue: &KeyWaiters) -> Option<usize> {
        let mut waiters = queue.waiters.iter();
        waiters.position(|waiter| Arc::ptr_eq(waiter, &self.waiter))
    }

    /// Ends the caller's own requests. From here on the task asks the backend for it.
    fn join_queue(&self) {
        let mut keys = self.acquirer.waiters.keys();
        if self.acquirer.shared().is_closed_to(self.waiter.options.caller) {
            drop(keys);
            return self.waiter.finish(Err(self.waiter.shut_down_error()));
        }
        let queue = keys.entry(self.name().to_owned()).or_default();
        if !self.end_first_try(queue) {
            // The task has skipped the caller meanwhile. It joins behind another one that sends its own requests. Or it was never in
            // the queue, and joins it now.
            let index = if self.waiter.is_plain() {
                usize::from(queue.first_tries)
            } else {
                // The replies to first requests can come in any order.
                let started = self.waiter.started();
                queue
                    .waiters
                    .iter()
                    .rposition(|other| other.started() <= started)
                    .map_or(0, |index| index + 1)
            };
            queue.waiters.insert(index, Arc::clone(&self.waiter));
        }
        let new_task = queue.new_task();
        let notified = queue.task.clone().filter(|_| new_task.is_none());
        drop(keys);
        start_task(new_task, self.name(), self.acquirer);
        if let Some(task) = notified {
            task.notify_one();
        }
    }

    /// Ends the caller's own requests if it is still the first waiter. Returns true if it was.
    fn end_first_try(&self, queue: &mut KeyWaiters) -> bool {
        let is_first = queue
            .waiters
            .front()
            .is_some_and(|first| Arc::ptr_eq(first, &self.waiter));
        if is_first {
            queue.first_tries = false;
        }
        is_first
    }
}

impl Drop for QueuePosition<'_> {
    fn drop(&mut self) {
        if !self.waiter.cancel() {
            return;
        }
        let mut keys = self.acquirer.waiters.keys();
        let Some(queue) = keys.get_mut(self.name()) else {
            return;
        };
        let Some(index) = self.index_in(queue) else {
            return;
        };
        self.end_first_try(queue);
        queue.waiters.remove(index);
        let new_task = queue.new_task();
        // The task must end if no waiter needs it, or learn of a waiter that nobody asks for yet.
        let notified = queue
            .task
            .clone()
            .filter(|_| new_task.is_none() && (self.tries_itself || !queue.needs_task()));
        remove_if_empty(&mut keys, self.name());
        drop(keys);
        start_task(new_task, self.name(), self.acquirer);
        if let Some(task) = notified {
            task.notify_one();
        }
    }
}
