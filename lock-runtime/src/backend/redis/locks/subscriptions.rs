//! Notifies waiters over one pub/sub connection per manager, which is opened when the first waiter
//! subscribes.
//!
//! A release either publishes on the lock's channel, or grants the lock to the first waiter and
//! publishes on the channel of that waiter's manager. Redis may lose a pub/sub message, so waiters
//! also retry on a timer, and all of them are woken after a reconnection.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use redis::aio::{PubSub, PubSubSink, PubSubStream};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::reply::grant_message;
use crate::backend::redis::client::endpoint::ServerLocator;
use crate::backend::redis::client::error::without_name;
use crate::backend::wake_subscribers::{Notifier, NotifierSubscription};
use crate::backend::{BoxFuture, Claim, Coverage, Notification, REPLY_TIMEOUT, Subscription};
use crate::background::runtime::RuntimeRef;
use crate::sync::Mutex;

/// The initial delay before a reconnect. It doubles after each failed or short-lived connection.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(5);

pub(super) struct Subscriptions {
    locator: Arc<dyn ServerLocator>,
    background: RuntimeRef,
    /// The channel on which the server announces grants to this manager. The manager stays
    /// subscribed for a while after the last waiter leaves, because another waiter often follows
    /// soon.
    pub(super) granted_channel: String,
    channels: Mutex<Channels>,
    /// Tells the connection task that `channels` has changed.
    changed: Notify,
    /// True once the server has denied a subscription for lack of permission.
    is_denied: AtomicBool,
}

#[derive(Default)]
struct Channels {
    by_name: BTreeMap<String, Channel>,
    /// The claims that wait for a message on `granted_channel`, by owner token.
    claims: HashMap<Uuid, Arc<Notifier>>,
    has_task: bool,
}

#[derive(Default)]
struct Channel {
    /// Wakes the subscribers on each message. Also wakes them when the server confirms the
    /// subscription or the connection breaks, because they may have missed a message.
    topic: Arc<Notifier>,
    is_confirmed: bool,
    subscribers: usize,
}

impl Subscriptions {
    pub(super) fn new(locator: Arc<dyn ServerLocator>, background: RuntimeRef, granted_channel: String) -> Self {
        Self {
            locator,
            background,
            granted_channel,
            channels: Mutex::default(),
            changed: Notify::new(),
            is_denied: AtomicBool::new(false),
        }
    }

    pub(super) fn subscribe_claim(self: &Arc<Self>, claim: &Claim) -> ClaimSubscription {
        let token = claim.value.token;
        let inbox = Arc::<Notifier>::default();
        self.channels.lock().claims.insert(token, Arc::clone(&inbox));
        ClaimSubscription {
            channel: self.subscribe(self.granted_channel.clone()),
            token,
            messages: inbox.subscribe(),
            inbox,
        }
    }

    pub(super) fn subscribe(self: &Arc<Self>, name: String) -> ChannelSubscription {
        let mut channels = self.channels.lock();
        let channel = channels.by_name.entry(name.clone()).or_default();
        channel.subscribers += 1;
        let topic = channel.topic.subscribe();
        let is_confirmed = channel.is_confirmed;
        let had_task = std::mem::replace(&mut channels.has_task, true);
        // Unlock before spawning: a stopped runtime drops the task at once, and `TaskGuard::drop`
        // locks this mutex.
        drop(channels);
        if !had_task {
            let task_guard = TaskGuard {
                subscriptions: Arc::clone(self),
                finished: false,
            };
            if let Some(background) = self.background.get() {
                background.spawn(run(task_guard));
            }
        } else if !is_confirmed {
            self.changed.notify_one();
        }
        ChannelSubscription {
            subscriptions: Arc::clone(self),
            topic,
            name,
        }
    }

    fn receive(&self, name: &str, message: &[u8]) {
        if name == self.granted_channel {
            let claimed = |token| self.channels.lock().claims.get(&token).cloned();
            match grant_message(message).and_then(|(token, new)| Some((claimed(token)?, new))) {
                Some((inbox, new)) => inbox.send(new),
                // Ignore the grant, because its call no longer waits. The lock does not leak: that
                // call releases its claim when it stops waiting, which also frees a lock that was
                // just granted to it.
                None => tracing::debug!("a lock was granted to a call that no longer waits"),
            }
        } else {
            self.notify(|channel_name, _| channel_name == name);
        }
    }

    /// Notifies all waiters, because messages may have been lost. The waiters are notified again
    /// when the subscriptions are restored.
    fn disconnected(&self) {
        self.notify(|_, channel| std::mem::take(&mut channel.is_confirmed));
    }

    fn confirm(&self, name: &str) {
        self.notify(|channel_name, channel| {
            channel_name == name && !std::mem::replace(&mut channel.is_confirmed, true)
        });
    }

    /// Wakes the subscribers of each channel that `which` selects. Unlocks the mutex before waking,
    /// because wakers run executor code.
    fn notify(&self, which: impl Fn(&str, &mut Channel) -> bool) {
        let mut channels = self.channels.lock();
        let mut topics = Vec::new();
        for (name, channel) in &mut channels.by_name {
            if which(name, channel) {
                topics.push(Arc::clone(&channel.topic));
            }
        }
        drop(channels);
        for topic in &topics {
            topic.notify();
        }
    }

    fn is_confirmed(&self, name: &str) -> bool {
        let channels = self.channels.lock();
        channels.by_name.get(name).is_some_and(|channel| channel.is_confirmed)
    }
}

impl Channels {
    fn is_empty(&self) -> bool {
        self.by_name.values().all(|channel| channel.subscribers == 0)
    }
}

/// Clears `has_task` if the connection task panics or is dropped, so that the next waiter can start
/// a new task.
struct TaskGuard {
    subscriptions: Arc<Subscriptions>,
    /// True if the task has already cleared `has_task`.
    finished: bool,
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        if !self.finished {
            self.subscriptions.channels.lock().has_task = false;
            self.subscriptions.disconnected();
        }
    }
}

/// Keeps a connection open while there are waiters.
async fn run(mut task_guard: TaskGuard) {
    let subscriptions = Arc::clone(&task_guard.subscriptions);
    let mut delay = RECONNECT_DELAY;
    loop {
        let started = Instant::now();
        // Watch for failovers first, so that a failover while connecting is noticed.
        let failover_epoch = subscriptions.locator.failover_epoch();
        let connect = async { subscriptions.locator.endpoint().await?.subscribe().await };
        match timeout(REPLY_TIMEOUT, connect).await {
            Ok(Ok(connection)) => receive(&subscriptions, connection, failover_epoch).await,
            Ok(Err(failure)) => log_disconnected(&failure.reason),
            Err(_) => log_disconnected("connecting timed out"),
        }
        subscriptions.disconnected();
        {
            let mut channels = subscriptions.channels.lock();
            if channels.is_empty() {
                // No waiter is left, so end this task. Clear `has_task` while `channels` is still
                // locked. Otherwise a new waiter could still see the flag set, and would not start
                // a new task.
                channels.by_name.clear();
                channels.has_task = false;
                task_guard.finished = true;
                return;
            }
        }
        let was_stable = started.elapsed() > MAX_RECONNECT_DELAY;
        delay = if was_stable {
            RECONNECT_DELAY
        } else {
            (delay * 2).min(MAX_RECONNECT_DELAY)
        };
        sleep(delay).await;
    }
}

/// Logs that the subscription is unavailable. The level is only debug, because an outage is logged
/// elsewhere.
fn log_disconnected(reason: &str) {
    tracing::debug!(reason, "not subscribed to lock releases; waiters poll instead");
}

/// How often to check that the connection is still needed, and still answers.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// Receives messages until the connection breaks or there are no waiters.
async fn receive(subscriptions: &Subscriptions, connection: PubSub, failover_epoch: Option<watch::Receiver<u64>>) {
    let (sink, messages) = connection.split();
    tokio::select! {
        biased;
        () = until_unused_or_silent(subscriptions, sink.clone()) => {}
        () = until_broken(subscriptions, sink, messages, failover_epoch) => {}
    }
}

async fn until_broken(
    subscriptions: &Subscriptions,
    mut sink: PubSubSink,
    mut messages: PubSubStream,
    mut failover_epoch: Option<watch::Receiver<u64>>,
) {
    let mut subscribed = BTreeSet::new();
    let mut has_changes = true;
    loop {
        if std::mem::take(&mut has_changes) && !update_subscriptions(subscriptions, &mut sink, &mut subscribed).await {
            return;
        }
        let failed_over = async {
            match &mut failover_epoch {
                Some(failover_epoch) => drop(failover_epoch.changed().await),
                None => pending().await,
            }
        };
        // Each branch is cancel safe.
        tokio::select! {
            biased;
            message = messages.next() => match message {
                Some(message) => subscriptions.receive(message.get_channel_name(), message.get_payload_bytes()),
                None => return,
            },
            () = subscriptions.changed.notified() => has_changes = true,
            // Reconnect to the new master.
            () = failed_over => return,
        }
    }
}

/// TCP keepalive is not enough, because a proxy may keep a dead connection open.
async fn until_unused_or_silent(subscriptions: &Subscriptions, mut sink: PubSubSink) {
    loop {
        sleep(CHECK_INTERVAL).await;
        if subscriptions.channels.lock().is_empty() {
            return;
        }
        // An error is an answer too: the Redis user may lack permission for PING.
        if timeout(PING_TIMEOUT, sink.ping::<redis::Value>()).await.is_err() {
            return log_disconnected("the connection has stopped answering");
        }
    }
}

/// Subscribes to the channels that have waiters, and unsubscribes from the others. Returns false if
/// the connection is broken.
async fn update_subscriptions(
    subscriptions: &Subscriptions,
    sink: &mut PubSubSink,
    subscribed: &mut BTreeSet<String>,
) -> bool {
    let names: BTreeSet<String> = subscriptions.channels.lock().by_name.keys().cloned().collect();
    let removed: Vec<String> = subscribed.difference(&names).cloned().collect();
    if !removed.is_empty() {
        subscribed.retain(|name| names.contains(name));
        // Only a timeout counts as a broken connection. Ignore an error reply: the Redis user may
        // lack permission to unsubscribe, and extra messages are harmless.
        if timeout(REPLY_TIMEOUT, sink.unsubscribe(&removed)).await.is_err() {
            return false;
        }
    }
    let (confirmed, added): (Vec<String>, Vec<String>) = names.into_iter().partition(|name| subscribed.contains(name));
    for name in confirmed {
        subscriptions.confirm(&name);
    }
    if added.is_empty() {
        return true;
    }
    // Subscribe to all new channels in one request, because incoming messages are not read while a
    // request is pending.
    match timeout(REPLY_TIMEOUT, sink.subscribe(&added)).await {
        Ok(Ok(())) => {
            for name in added {
                subscriptions.confirm(&name);
                subscribed.insert(name);
            }
        }
        Ok(Err(error)) => {
            let reason = without_name(&error);
            if error.code() == Some("NOPERM") && !subscriptions.is_denied.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    reason,
                    "the Redis user lacks permission to subscribe, so waiters and workers fall back to slower polling; \
                     allow SUBSCRIBE, UNSUBSCRIBE and PUBLISH on the namespace's channels"
                );
            }
            log_disconnected(&reason);
            return false;
        }
        Err(_) => return false,
    }
    true
}

pub(crate) struct ChannelSubscription {
    subscriptions: Arc<Subscriptions>,
    topic: NotifierSubscription,
    name: String,
}

impl Subscription for ChannelSubscription {
    fn coverage(&self) -> Coverage {
        if self.subscriptions.is_confirmed(&self.name) {
            Coverage::ThisLibrary
        } else {
            Coverage::OwnProcess
        }
    }

    fn ready(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            while !self.subscriptions.is_confirmed(&self.name) {
                self.topic.changed().await;
            }
        })
    }

    fn notified(&mut self) -> BoxFuture<'_, Notification> {
        self.topic.notified()
    }
}

impl Drop for ChannelSubscription {
    fn drop(&mut self) {
        let mut channels = self.subscriptions.channels.lock();
        let Some(channel) = channels.by_name.get_mut(&self.name) else {
            return;
        };
        channel.subscribers -= 1;
        if channel.subscribers == 0 && self.name != self.subscriptions.granted_channel {
            channels.by_name.remove(&self.name);
            self.subscriptions.changed.notify_one();
        }
    }
}

/// The subscription of a claim in the server's wait queue.
pub(super) struct ClaimSubscription {
    channel: ChannelSubscription,
    token: Uuid,
    inbox: Arc<Notifier>,
    messages: NotifierSubscription,
}

impl Subscription for ClaimSubscription {
    fn coverage(&self) -> Coverage {
        self.channel.coverage()
    }

    fn ready(&mut self) -> BoxFuture<'_, ()> {
        self.channel.ready()
    }

    fn notified(&mut self) -> BoxFuture<'_, Notification> {
        Box::pin(async {
            tokio::select! {
                biased;
                notification = self.messages.notified() => notification,
                notification = self.channel.notified() => notification,
            }
        })
    }
}

impl Drop for ClaimSubscription {
    fn drop(&mut self) {
        // Remove only this subscription's inbox. A newer subscription of the same claim may have
        // replaced it.
        let claims = &mut self.channel.subscriptions.channels.lock().claims;
        if claims
            .get(&self.token)
            .is_some_and(|inbox| Arc::ptr_eq(inbox, &self.inbox))
        {
            claims.remove(&self.token);
        }
    }
}
