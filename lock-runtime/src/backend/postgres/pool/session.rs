//! [`Session`]: the statements in flight on one connection. When latency is high, they are
//! pipelined.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesOrdered, StreamExt};
use serde_json::Value;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::queue::{Queued, RequestQueue, fail};
use super::{Kind, Purpose};
use crate::backend::postgres::connection::Connection;
use crate::backend::postgres::error::{no_reply, row_is_locked};
use crate::backend::postgres::statements::Batch;
use crate::backend::{Applied, BackendFuture, BackendResult, BoxFuture, REPLY_TIMEOUT};
use crate::background::latency::Latency;

/// A statement gets at least this long to reply, even if its requests have a shorter timeout. It is
/// longer than the statement's `lock_timeout`.
pub(super) const MIN_STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a slow reply delays the next probe. Logins would slow the server down further.
const SLOW_REPLY_MEMORY: Duration = Duration::from_secs(10);
/// If a statement's latency exceeds this, the following statements are pipelined.
const FAR_AWAY: Duration = Duration::from_millis(8);
/// When pipelining, send at most this many non-full batches per network round trip.
const STATEMENTS_PER_ROUND_TRIP: u32 = 12;
/// When pipelining, send at most this many non-full batches in the time that the server needs to
/// execute one statement. Sending them faster would only make them queue up on the server.
const STATEMENTS_PER_SERVER_TIME: u32 = 4;
const MAX_PIPELINED: usize = 16;

pub(super) struct Session {
    pub(super) connection: Arc<Connection>,
    /// Oldest first, like `replies`.
    running: VecDeque<Statement>,
    replies: FuturesOrdered<BackendFuture<'static, Vec<Value>>>,
    /// Resolves when the connection breaks. `None` once the session is closing.
    broken: Option<BoxFuture<'static, ()>>,
    /// The task that cancels statements whose requests have timed out.
    cancelling: Option<AbortOnDropHandle<()>>,
    last_reply: Instant,
    /// The latency of the slowest recent statement, and the time of its reply.
    slowest: (Latency, Instant),
    /// The interval between pipelined statements, or `None` if pipelining is off.
    interval: Option<Duration>,
    /// True if the last statement other than a read has failed, probably because of a lock.
    pub(super) is_blocked: bool,
}

pub(super) struct Statement {
    /// The queue that the requests came from.
    pub(super) sender: Purpose,
    pub(super) kind: Kind,
    /// Empty once they have been given up.
    pub(super) requests: Vec<Queued>,
    pub(super) sent: Instant,
    /// The longest timeout of the requests.
    timeout: Duration,
}

pub(super) enum Event {
    Reply(Statement, BackendResult<Vec<Value>>),
    Broken,
}

/// The times that matter for a session that owes a reply.
#[derive(Clone, Copy)]
pub(super) struct Timeouts {
    /// From then on, the session counts as silent.
    pub(super) silent_at: Instant,
    /// When all requests in flight have timed out.
    pub(super) deadline: Instant,
}

impl Session {
    pub(super) fn new(connection: Connection) -> Self {
        Self {
            broken: Some(Box::pin(connection.closed.clone().cancelled_owned())),
            connection: Arc::new(connection),
            running: VecDeque::new(),
            replies: FuturesOrdered::new(),
            cancelling: None,
            last_reply: Instant::now(),
            slowest: (Latency::default(), Instant::now()),
            interval: None,
            is_blocked: false,
        }
    }

    /// Takes no more statements. Those in flight may finish, so that their outcome is known.
    pub(super) fn begin_closing(&mut self) {
        self.broken = None;
    }

    pub(super) fn is_closing(&self) -> bool {
        self.broken.is_none() || self.connection.client.is_closed()
    }

    pub(super) fn is_silent(&self, now: Instant) -> bool {
        self.timeouts().is_some_and(|timeouts| timeouts.silent_at <= now)
    }

    /// Returns the statements in flight whose requests have not been given up.
    pub(super) fn awaited(&self) -> impl Iterator<Item = &Statement> {
        self.running.iter().filter(|statement| !statement.requests.is_empty())
    }

    pub(super) fn is_running(&self, kind: Kind) -> bool {
        self.running.iter().any(|statement| statement.kind == kind)
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.awaited().next().is_some()
    }

    /// Returns `None` if no statement is in flight.
    pub(super) fn timeouts(&self) -> Option<Timeouts> {
        let (first, slowest) = (self.running.front()?, &self.slowest.0);
        let since = self.last_reply.max(first.sent);
        let ends = self.running.iter().map(|statement| statement.sent + statement.timeout);
        Some(Timeouts {
            // A slow server gets its time even if the request has little left.
            silent_at: since + slowest.stall_timeout(first.timeout.max(REPLY_TIMEOUT.min(slowest.get() * 4))),
            deadline: ends.fold(since + slowest.at_least(MIN_STATEMENT_TIMEOUT), Instant::max),
        })
    }

    /// Returns the shortest timeout of a statement in flight.
    pub(super) fn shortest_timeout(&self) -> Option<Duration> {
        self.awaited().map(|statement| statement.timeout).min()
    }

    /// Returns the earliest time to send the next statement, or `None` to wait for a reply first.
    pub(super) fn next_send(&self, queue: &RequestQueue, now: Instant) -> Option<Instant> {
        match self.running.back() {
            None => Some(now),
            Some(_) if self.running.len() >= MAX_PIPELINED => None,
            Some(_) if queue.is_urgent() => Some(now),
            // The second statement in flight is often the acquire that follows a release.
            Some(_) if self.running.len() == 1 || queue.has_full_batch() => self.interval.and(Some(now)),
            Some(last) => Some(last.sent + self.interval?),
        }
    }

    /// Sends the next batch of `queue`, which belongs to `sender`. `adapt` may change the batch.
    pub(super) fn send(&mut self, sender: Purpose, queue: &mut RequestQueue, adapt: impl FnOnce(Kind, &mut Batch)) {
        let mut requests = queue.next_batch();
        let Some(kind) = requests.first().map(|first| first.kind) else {
            return;
        };
        let encoded = requests.iter_mut().map(|queued| std::mem::take(&mut queued.request));
        let (mut batch, connection) = (Batch::new(encoded.collect()), Arc::clone(&self.connection));
        adapt(kind, &mut batch);
        // Another cancel request could hit this statement.
        self.cancelling = None;
        self.replies
            .push_back(Box::pin(async move { connection.run(batch).await }));
        self.running.push_back(Statement {
            sender,
            kind,
            sent: Instant::now(),
            timeout: requests.iter().map(|queued| queued.timeout).max().unwrap_or_default(),
            requests,
        });
    }

    pub(super) fn poll_event(&mut self, context: &mut Context<'_>) -> Option<Event> {
        if let Poll::Ready(Some(reply)) = self.replies.poll_next_unpin(context) {
            let statement = self.running.pop_front()?;
            if statement.kind != Kind::Read {
                self.is_blocked = reply.is_err();
            }
            self.record_reply(statement.sent);
            // After a lock timeout, pipelined statements would wait for the lock one by one.
            self.interval.take_if(|_| reply.is_err() || self.is_blocked);
            return Some(Event::Reply(statement, reply));
        }
        let broken = self.broken.take_if(|broken| broken.poll_unpin(context).is_ready());
        broken.and(Some(Event::Broken))
    }

    fn record_reply(&mut self, sent: Instant) {
        self.last_reply = Instant::now();
        // A session that was silent for long says nothing about the next reply.
        let latency = (self.last_reply - sent).min(REPLY_TIMEOUT);
        if latency >= self.slowest.0.get() || self.last_reply > self.slowest.1 + SLOW_REPLY_MEMORY {
            self.slowest.0.record(latency);
            self.slowest.1 = self.last_reply;
        }
        let network = self.connection.round_trip.min(latency);
        self.interval = (latency > FAR_AWAY).then(|| {
            (network / STATEMENTS_PER_ROUND_TRIP).max(latency.saturating_sub(network) / STATEMENTS_PER_SERVER_TIME)
        });
    }

    /// Fails the requests in flight whose kind `which` selects. The server may still run them.
    pub(super) fn give_up(&mut self, which: impl Fn(Kind) -> bool) {
        for statement in self.running.iter_mut().filter(|statement| which(statement.kind)) {
            fail(statement.requests.drain(..), no_reply(Applied::Unknown));
        }
    }

    /// Fails all requests in flight, and asks the server to cancel their statements.
    pub(super) fn cancel_all(&mut self) {
        self.give_up(|_| true);
        let task = Arc::clone(&self.connection).cancel_statements(self.running.len());
        self.cancelling = Some(AbortOnDropHandle::new(task));
    }

    pub(super) fn close(mut self) {
        self.give_up(|_| true);
        if !self.running.is_empty() {
            self.connection.cancel_statements(self.running.len());
        }
    }
}

impl Statement {
    pub(super) fn deliver(self, replies: Vec<Value>) {
        for (request, reply) in self.requests.into_iter().zip(replies) {
            let is_blocked = reply.get("is_blocked").is_some();
            drop(
                request
                    .reply
                    .send(if is_blocked { Err(row_is_locked()) } else { Ok(reply) }),
            );
        }
    }
}
