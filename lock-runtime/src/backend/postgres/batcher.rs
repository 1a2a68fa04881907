//! Sends requests in order over one connection, and replaces the connection when it fails.
//!
//! Requests that arrive while a statement is running are batched into the next statement. They
//! share one disk flush, so a few connections do the work of a pool. When latency is high,
//! statements are pipelined.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::OptionFuture;
use futures_util::stream::{FuturesOrdered, StreamExt};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::connection::Connection;
use super::connector::{Connector, Purpose};
use super::error::{is_lock_timeout, no_reply, row_is_locked, unreadable_reply};
use super::json;
use super::statements::{Batch, Encoded};
use crate::backend::net::resolver::Resolver;
use crate::backend::{Applied, BackendError, BackendFuture, BackendResult, BoxFuture, REPLY_TIMEOUT, runtime_ended};
use crate::background::latency::Latency;
use crate::background::runtime::Deadline;

/// The maximum number of lock names in a batch. Each name takes an advisory lock, and by default
/// the server has room for 64 of them per connection (`max_locks_per_transaction`).
const MAX_BATCH_NAMES: usize = 64;
const MAX_BATCH_REQUESTS: usize = 128;
/// A batch accepts no more requests once its JSON exceeds this size, so that the server can run it
/// in milliseconds.
const MAX_BATCH_BYTES: usize = 64 * 1024;
/// A connection gets at least this long to reply before it counts as dead, even if a request has a
/// shorter timeout. It is longer than the `lock_timeout` of a statement.
const MIN_STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a slow reply delays the next probe. Logins would slow the server down further.
const SLOW_REPLY_MEMORY: Duration = Duration::from_secs(10);
/// How often a batcher that has borrowed a session asks for its own, while it has requests.
const LOGIN_INTERVAL: Duration = Duration::from_secs(10);
/// If a statement's latency exceeds this, the following statements are pipelined.
const FAR_AWAY: Duration = Duration::from_millis(8);
/// When pipelining, send at most this many non-full batches per network round trip.
const STATEMENTS_PER_ROUND_TRIP: u32 = 12;
/// When pipelining, send at most this many non-full batches in the time that the server needs to
/// execute one statement. Sending them faster would only make them queue up on the server.
const STATEMENTS_PER_SERVER_TIME: u32 = 4;
const MAX_PIPELINED: usize = 16;

pub(super) struct Batcher {
    purpose: Purpose,
    connector: Arc<Connector>,
    /// The channel to the task that owns the connection. The first request spawns that task, and
    /// dropping this sender stops it.
    requests: OnceLock<mpsc::UnboundedSender<Queued>>,
}

struct Queued {
    request: Encoded,
    timeout: Duration,
    /// Decides whether the request is sent or withdrawn: whoever sets this flag first wins. The
    /// batcher sets it before sending, and the caller sets it on timeout or cancellation.
    is_taken: Arc<AtomicBool>,
    reply: oneshot::Sender<BackendResult<Value>>,
}

/// A handle to await the reply to a request that is queued in a [`Batcher`] or running on the
/// server.
pub(crate) struct PendingReply {
    resolver: Resolver,
    deadline: Deadline,
    is_taken: Arc<AtomicBool>,
    reply: oneshot::Receiver<BackendResult<Value>>,
}

impl Batcher {
    pub(super) fn new(connector: &Arc<Connector>, purpose: Purpose) -> Self {
        Self {
            purpose,
            connector: Arc::clone(connector),
            requests: OnceLock::new(),
        }
    }

    /// Queues a request, which is sent even if nobody awaits the reply.
    pub(super) fn send(&self, request: Encoded, timeout: Duration) -> BackendResult<PendingReply> {
        let background = self.connector.background.get().ok_or_else(runtime_ended)?;
        let requests = self.requests.get_or_init(|| {
            let (sender, receiver) = mpsc::unbounded_channel();
            background.spawn(serve(Arc::clone(&self.connector), self.purpose, receiver));
            sender
        });
        let ((sender, reply), is_taken) = (oneshot::channel(), Arc::default());
        let deadline = Deadline::after(&background, timeout);
        let request = Queued {
            request,
            timeout,
            is_taken: Arc::clone(&is_taken),
            reply: sender,
        };
        requests.send(request).map_err(|_| runtime_ended())?;
        Ok(PendingReply {
            resolver: self.connector.resolver.clone(),
            deadline,
            is_taken,
            reply,
        })
    }

    pub(super) async fn connect(&self, timeout: Duration) -> BackendResult<()> {
        self.request(Encoded::default(), timeout).await
    }

    /// Queues a request immediately, rather than when the future is first polled.
    pub(super) fn request<T: DeserializeOwned>(
        &self,
        request: Encoded,
        timeout: Duration,
    ) -> impl Future<Output = BackendResult<T>> + use<T> {
        reply(self.send(request, timeout))
    }
}

async fn reply<T: DeserializeOwned>(pending: BackendResult<PendingReply>) -> BackendResult<T> {
    pending?.wait().await
}

impl PendingReply {
    /// Waits for the reply. This is cancel safe, and also works outside a tokio runtime.
    pub(super) async fn wait<T: DeserializeOwned>(&mut self) -> BackendResult<T> {
        match self.deadline.limit(&mut self.reply).await {
            Ok(Ok(reply)) => json::decode(reply?).ok_or_else(unreadable_reply),
            _ if self.withdraw() => {
                let failure = no_reply(Applied::NotSent);
                let reason = self.resolver.slow_lookup().unwrap_or(failure.reason);
                Err(BackendError { reason, ..failure })
            }
            _ => Err(no_reply(Applied::Unknown)),
        }
    }

    /// Cancels the request if it is still unsent. Returns false if it is too late.
    pub(super) fn withdraw(&self) -> bool {
        !self.is_taken.swap(true, Ordering::AcqRel)
    }
}

async fn serve(connector: Arc<Connector>, purpose: Purpose, requests: mpsc::UnboundedReceiver<Queued>) {
    let mut queue = RequestQueue {
        requests,
        next: VecDeque::new(),
    };
    let session = &connector.sessions[purpose as usize];
    let (mut replacement, mut was_connected) = (None, false);
    while queue.wait().await {
        let own = match replacement.take() {
            Some(connection) => Ok(connection),
            None => connector.connect().await,
        };
        let login_failure = own.as_ref().err().map(|failure| failure.reason.clone());
        match own
            .map(Arc::new)
            .or_else(|failure| connector.borrow(purpose, &failure).ok_or(failure))
        {
            Ok(connection) => {
                let is_replaced = std::mem::replace(&mut was_connected, true);
                session.send_replace(Arc::downgrade(&connection));
                replacement = Statements::new(&connector, is_replaced, login_failure)
                    .run(connection, &mut queue)
                    .await;
                session.send_replace(Weak::new());
            }
            Err(mut failure) => {
                failure.applied = Applied::No;
                fail(std::iter::from_fn(|| queue.pop()).collect(), failure);
            }
        }
    }
}

struct RequestQueue {
    requests: mpsc::UnboundedReceiver<Queued>,
    /// Requests that were taken from `requests`, but not yet sent.
    next: VecDeque<Queued>,
}

impl RequestQueue {
    /// Waits for a request. Returns false if the batcher was dropped. Cancel safe.
    async fn wait(&mut self) -> bool {
        !self.next.is_empty() || self.receive().await
    }

    /// Waits for more requests. Returns false if the batcher was dropped. Cancel safe.
    async fn receive(&mut self) -> bool {
        let Some(request) = self.requests.recv().await else {
            return false;
        };
        self.next.push_back(request);
        self.next.extend(std::iter::from_fn(|| self.requests.try_recv().ok()));
        true
    }

    fn pop(&mut self) -> Option<Queued> {
        self.next.pop_front().or_else(|| self.requests.try_recv().ok())
    }

    fn next_batch(&mut self) -> Vec<Queued> {
        let (mut batch, mut names, mut bytes) = (Vec::<Queued>::new(), 0, 0);
        let mut skipped = Vec::new();
        while names < MAX_BATCH_NAMES
            && batch.len() < MAX_BATCH_REQUESTS
            && bytes <= MAX_BATCH_BYTES
            && let Some(request) = self.pop()
        {
            let locks_queue = request.request.locks_queue;
            if batch
                .first()
                .is_some_and(|first| first.request.locks_queue != locks_queue)
            {
                skipped.push(request);
                continue;
            }
            if request.is_taken.swap(true, Ordering::AcqRel) {
                continue;
            }
            if request.request.json.is_empty() {
                drop(request.reply.send(Ok(Value::Null)));
                continue;
            }
            let own = &request.request.names;
            // Consecutive requests for the same locks take the same advisory locks, so count their
            // names only once towards `MAX_BATCH_NAMES`.
            if own.is_empty() || batch.last().is_none_or(|last| last.request.names != *own) {
                names += own.len().max(1);
            }
            bytes += request.request.json.len();
            batch.push(request);
        }
        for request in skipped.into_iter().rev() {
            self.next.push_front(request);
        }
        batch
    }
}

struct Statements<'a> {
    connector: &'a Connector,
    /// The requests in each statement, and when it was sent.
    running: VecDeque<(Vec<Queued>, Instant)>,
    last_reply: Instant,
    /// The latency of the slowest recent statement, and the time of its reply.
    slowest: (Latency, Instant),
    /// When to ask for a session of its own, if this one is borrowed.
    next_login: Option<Instant>,
    /// Why the last login has failed. It is logged once the borrowed session has replied.
    login_failure: Option<String>,
    /// The interval between pipelined statements, or `None` if pipelining is off.
    interval: Option<Duration>,
    /// True if this connection replaces a failed connection and has not yet run a statement
    /// successfully.
    is_replaced: bool,
    /// True if the batcher is leaving this connection. No new statements are sent, but those in
    /// flight may finish, because abandoning them would leave their outcome unknown.
    is_draining: bool,
}

impl<'a> Statements<'a> {
    fn new(connector: &'a Connector, is_replaced: bool, login_failure: Option<String>) -> Self {
        Self {
            connector,
            running: VecDeque::new(),
            last_reply: Instant::now(),
            slowest: (Latency::default(), Instant::now()),
            next_login: login_failure.is_some().then(|| Instant::now() + LOGIN_INTERVAL),
            login_failure,
            interval: None,
            is_replaced,
            is_draining: false,
        }
    }

    /// Sends requests until the connection fails. Returns a replacement connection if one is
    /// already open.
    async fn run(mut self, connection: Arc<Connection>, queue: &mut RequestQueue) -> Option<Connection> {
        let replacement = self.until_failure(&connection, queue).await;
        // Unless it was only borrowed until now, the other batchers must leave it too.
        if !(self.is_draining && replacement.is_some()) {
            connection.closed.cancel();
        }
        // On a shared connection, a cancel request could hit a renewal.
        if let Some(connection) = Arc::into_inner(connection).filter(|_| !self.running.is_empty()) {
            connection.abandon(self.running.len());
        }
        let unanswered = self.running.into_iter().flat_map(|(batch, _)| batch);
        fail(unanswered.collect(), no_reply(Applied::Unknown));
        replacement
    }

    async fn until_failure(&mut self, connection: &Arc<Connection>, queue: &mut RequestQueue) -> Option<Connection> {
        let mut replies = FuturesOrdered::new();
        let mut replacement: Option<BoxFuture<'_, Connection>> = None;
        let (mut login, mut own) = (None::<BackendFuture<'_, Connection>>, None);
        while !(self.is_draining && self.running.is_empty()) {
            // Without pipelining, a renewal waits for one statement of each other batcher.
            let is_sharing = Arc::strong_count(connection) > 1 && !self.running.is_empty();
            let send_at = self
                .next_send(queue)
                .filter(|_| !queue.next.is_empty() && replacement.is_none() && !self.is_draining && !is_sharing);
            let may_send = async {
                if let Some(at) = send_at.filter(|at| *at > Instant::now()) {
                    sleep_until(at).await;
                }
            };
            let (stalled_at, deadline) = self.timeouts().unzip();
            let stalled_at = stalled_at.filter(|_| replacement.is_none());
            // All branches are cancel safe.
            tokio::select! {
                biased;
                Some(reply) = replies.next() => {
                    replacement = None;
                    self.finish_first(reply, connection.round_trip)?;
                }
                Some(other) = OptionFuture::from(replacement.as_mut()) => return Some(other),
                Some(opened) = OptionFuture::from(login.as_mut()) => {
                    self.login_failure = opened.as_ref().err().map(|failure| failure.reason.clone());
                    (login, own) = (None, opened.ok());
                    self.next_login = Some(Instant::now() + LOGIN_INTERVAL);
                    self.is_draining |= own.is_some();
                }
                () = connection.closed.cancelled(), if !self.is_draining => self.is_draining = true,
                Some(()) = OptionFuture::from(deadline.map(sleep_until)) => return None,
                Some(()) = OptionFuture::from(stalled_at.map(sleep_until)) => replacement = Some(Box::pin(self.connector.replacement(connection))),
                () = may_send, if send_at.is_some() => {
                    if connection.client.is_closed() {
                        return None;
                    }
                    if self.next_login.take_if(|at| *at <= Instant::now()).is_some() {
                        login = Some(Box::pin(self.connector.connect()));
                    }
                    let mut batch = queue.next_batch();
                    if let Some(locks_queue) = batch.first().map(|first| first.request.locks_queue) {
                        let requests = batch.iter_mut().map(|request| std::mem::take(&mut request.request));
                        let mut statement = Batch::new(requests.collect());
                        if locks_queue && Arc::strong_count(connection) > 1 {
                            statement.mark_shared();
                        }
                        replies.push_back(connection.run(statement));
                        self.running.push_back((batch, Instant::now()));
                    }
                }
                is_open = queue.receive() => if !is_open { return None },
            }
        }
        own
    }

    /// Returns the earliest time to send the next statement, or `None` to wait for a reply first.
    fn next_send(&self, queue: &RequestQueue) -> Option<Instant> {
        let Some((_, last_sent)) = self.running.back() else {
            return Some(self.last_reply);
        };
        if self.running.len() >= MAX_PIPELINED {
            return None;
        }
        // Send at once if a caller is waiting for its request to be written to the socket.
        if queue.next.iter().any(|queued| queued.request.written.is_some()) {
            return Some(*last_sent);
        }
        // Do not delay a full batch or the second statement in flight, which is often the acquire
        // that follows a release.
        let is_due = self.running.len() == 1 || queue.next.len() >= MAX_BATCH_NAMES;
        Some(*last_sent + self.interval? * u32::from(!is_due))
    }

    /// Returns `(stalled_at, deadline)`: when the connection counts as stalled, and when all
    /// running requests have timed out. Returns `None` if no statement is running.
    fn timeouts(&self) -> Option<(Instant, Instant)> {
        let longest = |batch: &[Queued]| batch.iter().map(|request| request.timeout).max().unwrap_or_default();
        let (first, sent) = self.running.front()?;
        let (silent_since, slowest) = (self.last_reply.max(*sent), &self.slowest.0);
        // A slow server gets its time even if the request has little left.
        let stalled_at = silent_since + slowest.stall_timeout(longest(first).max(REPLY_TIMEOUT.min(slowest.get() * 4)));
        let deadline = self.running.iter().map(|(batch, sent)| *sent + longest(batch)).max()?;
        Some((
            stalled_at,
            deadline.max(silent_since + slowest.at_least(MIN_STATEMENT_TIMEOUT)),
        ))
    }

    /// Delivers the oldest statement's replies. Returns `None` if the connection must be closed
    /// at once.
    fn finish_first(&mut self, reply: BackendResult<Vec<Value>>, round_trip: Duration) -> Option<()> {
        let (batch, sent) = self.running.pop_front()?;
        self.last_reply = Instant::now();
        let latency = self.last_reply - sent;
        if latency >= self.slowest.0.get() || self.last_reply > self.slowest.1 + SLOW_REPLY_MEMORY {
            self.slowest.0.record(latency);
            self.slowest.1 = self.last_reply;
        }
        let replies = match reply {
            Ok(replies) => replies,
            // The session is healthy. Pipelined statements would wait for the lock one by one.
            Err(failure) if is_lock_timeout(&failure) => {
                self.interval = None;
                fail(batch, failure);
                return Some(());
            }
            Err(failure) => {
                let may_drain = failure.applied == Applied::No && !self.is_draining;
                self.is_draining = true;
                fail(batch, failure);
                return may_drain.then_some(());
            }
        };
        if let Some(reason) = self.login_failure.take() {
            self.connector.warn_of_sharing(&reason);
        }
        self.connector.background.get()?.latency.record(latency);
        let network = round_trip.min(latency);
        self.interval = (latency > FAR_AWAY).then(|| {
            (network / STATEMENTS_PER_ROUND_TRIP).max(latency.saturating_sub(network) / STATEMENTS_PER_SERVER_TIME)
        });
        for (request, reply) in batch.into_iter().zip(replies) {
            let is_blocked = reply.get("is_blocked").is_some();
            drop(
                request
                    .reply
                    .send(if is_blocked { Err(row_is_locked()) } else { Ok(reply) }),
            );
        }
        // If this connection replaced an earlier one, increment `data_loss_epoch`, which makes the
        // manager renew all leases. Do this only now that a statement has succeeded. If it were
        // done on connecting, a failing renewal would cause a reconnect and another renewal, in a
        // tight loop.
        if std::mem::take(&mut self.is_replaced) {
            self.connector.data_loss_epoch.send_modify(|count| *count += 1);
        }
        Some(())
    }
}

/// Fails all requests. Only the first gets the error's source, which cannot be cloned.
fn fail(batch: Vec<Queued>, mut failure: BackendError) {
    for request in batch {
        let copy = failure.without_source();
        drop(request.reply.send(Err(std::mem::replace(&mut failure, copy))));
    }
}
