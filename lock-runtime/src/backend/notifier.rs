//! Notifies all subscribers of one topic, in the order in which they wait.
//!
//! Not tokio's `watch`, which wakes its receivers in a random order: a simulation of this library could not be repeated.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use super::{BoxFuture, Notification, Subscription};

#[derive(Default)]
pub(super) struct Notifier {
    /// Counts the notifications.
    count: AtomicU64,
    changed: Notify,
}

impl Notifier {
    /// Notifies all subscribers, also those that are busy at the moment.
    pub(super) fn notify(&self) {
        self.count.fetch_add(1, Ordering::AcqRel);
        self.changed.notify_waiters();
    }

    pub(super) fn subscribe(self: &Arc<Self>) -> NotifierSubscription {
        NotifierSubscription {
            topic: Arc::clone(self),
            seen: self.count.load(Ordering::Acquire),
        }
    }
}

/// ResultCodec a notification while nobody waits for it.
pub(super) struct NotifierSubscription {
    topic: Arc<Notifier>,
    /// The number of notifications that were seen.
    seen: u64,
}

impl NotifierSubscription {
    /// Resolves if there was a notification since the last time. Cancel safe.
    pub(super) async fn changed(&mut self) {
        loop {
            let mut changed = pin!(self.topic.changed.notified());
            // Before the count is read, so that a notification after it is not missed.
            changed.as_mut().enable();
            let count = self.topic.count.load(Ordering::Acquire);
            if count != self.seen {
                self.seen = count;
                return;
            }
            changed.await;
        }
    }
}

impl Subscription for NotifierSubscription {
    fn ready(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn notified(&mut self) -> BoxFuture<'_, Notification> {
        Box::pin(async {
            self.changed().await;
            Notification::Changed
        })
    }
}
