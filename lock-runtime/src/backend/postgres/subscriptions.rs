//! Wakes this process's lock waiters and job workers, when the server sends a notification or when
//! it is time to poll.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde_json::Value;
use tokio::sync::Notify;

use super::json;
use crate::backend::wake_subscribers::{Notifier, NotifierSubscription};
use crate::backend::{BoxFuture, Coverage, Notification, SubscribeTo, Subscription};
use crate::background::clock::BootInstant;
use crate::background::runtime::RuntimeRef;
use crate::sync::Mutex;

/// The prefix of the topic for one claim in a wait queue.
const WAITER: &str = "waiter ";
/// How often workers poll. Polling is needed because a job that is enqueued in a user's transaction
/// sends no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Without `LISTEN`, a worker polls each lock that it watches. To limit the load, the poll interval
/// is this value times the number of locks, but at least `POLL_INTERVAL`.
const POLL_INTERVAL_PER_WATCH: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct Subscriptions {
    /// Do not wake subscribers while holding this mutex.
    by_name: Mutex<HashMap<String, Weak<Notifier>>>,
    /// True while a `LISTEN` connection is open, so that notifications from other processes arrive.
    is_listening: AtomicBool,
    /// Notified when a subscriber arrives or polls. A waiter subscribes again for each poll.
    pub(super) used: Notify,
}

impl Subscriptions {
    pub(super) fn subscribe(self: &Arc<Self>, to: SubscribeTo<'_>, background: &RuntimeRef) -> Box<dyn Subscription> {
        let name = match to {
            SubscribeTo::Grant(claim) => {
                return Box::new(WaiterSubscription {
                    messages: self.topic(format!("{WAITER}{}", claim.value.token)).subscribe(),
                    topics: Arc::clone(self),
                });
            }
            SubscribeTo::Release(name) => format!("lock {name}"),
            #[cfg(feature = "queue")]
            SubscribeTo::Jobs(channel) => channel.to_owned(),
        };
        self.subscribe_topic(name, matches!(to, SubscribeTo::Release(_)), background)
    }

    fn topic(&self, name: String) -> Arc<Notifier> {
        let mut by_name = self.by_name.lock();
        if by_name.len() == by_name.capacity() {
            by_name.retain(|_, topic| topic.strong_count() > 0);
        }
        let topic = by_name.get(&name).and_then(Weak::upgrade).unwrap_or_default();
        by_name.insert(name, Arc::downgrade(&topic));
        drop(by_name);
        self.used.notify_waiters();
        topic
    }

    /// Waits until there is a subscriber.
    pub(super) async fn until_subscribed(&self) {
        let used = self.used.notified();
        if !self.by_name.lock().values().any(|topic| topic.strong_count() > 0) {
            used.await;
        }
    }

    fn find(&self, name: &str) -> Option<Arc<Notifier>> {
        self.by_name.lock().get(name).and_then(Weak::upgrade)
    }

    fn subscribe_topic(
        self: &Arc<Self>,
        name: String,
        is_watch: bool,
        background: &RuntimeRef,
    ) -> Box<dyn Subscription> {
        Box::new(PollingSubscription {
            messages: self.topic(name).subscribe(),
            topics: Arc::downgrade(self),
            watch: is_watch.then(|| Arc::clone(self)),
            background: background.clone(),
            next_poll: None,
        })
    }

    /// Handles a message of the form `[topic, note]` by waking the topic's subscribers. A waiter's
    /// note is a grant. Any other note says how an operator changed queued jobs.
    pub(super) fn deliver(&self, message: Value) {
        let (name, note): (String, Option<String>) = json::decode(message).unwrap_or_default();
        let Some(topic) = self.find(&name) else {
            return;
        };
        match note {
            Some(grant) if name.starts_with(WAITER) => *topic.grant.lock() = parse_grant(&grant),
            Some(change) => tracing::info!(%change, "an operator changed queued jobs"),
            None => {}
        }
        topic.notify();
    }

    pub(super) fn is_listening(&self) -> bool {
        self.is_listening.load(Ordering::Acquire)
    }

    /// Records whether a connection is listening. Wakes all subscribers, because they may have
    /// missed a notification.
    pub(super) fn set_listening(&self, is_listening: bool) {
        self.is_listening.store(is_listening, Ordering::Release);
        let topics: Vec<_> = self.by_name.lock().values().filter_map(Weak::upgrade).collect();
        topics.iter().for_each(|topic| topic.notify());
    }
}

/// Parses a fencing token and a request number.
fn parse_grant(note: &str) -> Option<Notification> {
    let (fence, request_number) = note.split_once(' ')?;
    Some(Notification::Granted {
        fence: fence.parse::<u64>().ok()?.into(),
        request_number: request_number.parse().ok()?,
    })
}

struct WaiterSubscription {
    messages: NotifierSubscription,
    topics: Arc<Subscriptions>,
}

impl Subscription for WaiterSubscription {
    fn notified(&mut self) -> BoxFuture<'_, Notification> {
        self.messages.notified()
    }

    fn coverage(&self) -> Coverage {
        if self.topics.is_listening() {
            Coverage::All
        } else {
            Coverage::OwnProcess
        }
    }
}

struct PollingSubscription {
    messages: NotifierSubscription,
    /// `Some` if this subscription belongs to a worker that watches for a lock's release. Such a
    /// subscription polls only while there is no `LISTEN` connection. With `None`, the subscription
    /// always polls.
    watch: Option<Arc<Subscriptions>>,
    topics: Weak<Subscriptions>,
    background: RuntimeRef,
    /// When the next poll is due. It is stored here, so that cancelling a wait does not restart the
    /// timer.
    next_poll: Option<BootInstant>,
}

impl PollingSubscription {
    fn interval(&self) -> Option<Duration> {
        let Some(topics) = &self.watch else {
            return Some(POLL_INTERVAL);
        };
        // Estimate the number of watched locks from the reference count: each watch holds a clone
        // of this `Arc`.
        let watches = u32::try_from(Arc::strong_count(topics)).unwrap_or(u32::MAX);
        (!topics.is_listening()).then(|| POLL_INTERVAL.max(POLL_INTERVAL_PER_WATCH * watches))
    }
}

impl Subscription for PollingSubscription {
    /// Resolves immediately, even if the `LISTEN` connection is not open yet. No change is missed,
    /// because all subscribers are woken when that connection opens.
    fn notified(&mut self) -> BoxFuture<'_, Notification> {
        Box::pin(async move {
            match (self.interval(), self.background.get()) {
                (Some(interval), Some(background)) if !background.is_stopped() => {
                    let next_poll = *self.next_poll.get_or_insert(background.clock.now().plus(interval));
                    let _message_or_timer = background.timeout_at(next_poll, self.messages.changed()).await;
                    self.next_poll = None;
                    if let Some(topics) = self.topics.upgrade() {
                        topics.used.notify_waiters();
                    }
                }
                _ => self.messages.changed().await,
            }
            Notification::Changed
        })
    }
}
