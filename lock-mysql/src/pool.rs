//! Sends statements over a few connections.
//!
//! MySQL serves one message at a time on a connection. So statements that have to wait for a
//! connection share a message, and the round-trip time does not limit the number of leases. sqlx's
//! pool cannot do that, and it adds two pings to each statement.
//!
//! A write that waits for a row would delay its whole message, and MySQL waits at least a second.
//! So a *probe* comes first, which fails at once if the row is locked. The write then waits on one
//! of the connections that are set aside for that.
//!
//! A statement that may have run is never sent again. The manager retries it, and then knows that
//! the first attempt may have taken effect.

use std::collections::VecDeque;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use lock_runtime::store::StoreError;
use sqlx::Either;
use sqlx::mysql::{MySqlConnectOptions, MySqlQueryResult, MySqlRow};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use crate::connection::Connection;
use crate::error::{DEADLOCK, LOCK_NOWAIT, LOCK_WAIT_TIMEOUT, explain, no_reply, number};
use crate::sql::LOCKS;

/// The connections for each [`Class`]. The sweep has the sixteenth.
const CONNECTIONS: [usize; 3] = [4, 8, 3];
/// The statements of a message run one after the other, so this limits the delay of the last one.
const MAX_STATEMENTS: usize = 32;
/// A connection that is silent for this long counts as dead.
const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for the probe of a renewal, which waits for no row and no disk. Its lease needs a new
/// connection before it expires.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Firewalls and load balancers silently drop connections that are idle, often after a minute.
const MAX_IDLE: Duration = Duration::from_secs(50);

pub(crate) struct Pool {
    options: MySqlConnectOptions,
    /// One queue for each [`Class`].
    queues: [Queue; 3],
    /// The unused connections with the time of their last use, the most recent one last.
    idle: Mutex<Vec<(Connection, Instant)>>,
}

/// Each class has its own share of the connections, so that no burst of calls delays a renewal.
#[derive(Clone, Copy)]
pub(crate) enum Class {
    Renewal,
    Other,
    /// A write whose row was locked.
    Blocked,
}

pub(crate) struct Reply {
    pub(crate) rows: Vec<MySqlRow>,
    pub(crate) result: MySqlQueryResult,
}

struct Queue {
    /// The requests that are not sent yet, the oldest first.
    requests: Mutex<VecDeque<Request>>,
    /// A task needs a permit to use or open a connection.
    permits: Semaphore,
}

struct Request {
    statement: String,
    /// True if `statement` begins with a probe whose reply has not arrived.
    is_probing: bool,
    /// `None` says that the row is locked. A drop says that the outcome is unknown.
    reply: oneshot::Sender<Result<Option<Reply>, StoreError>>,
}

impl Pool {
    pub(crate) fn new(options: MySqlConnectOptions) -> Arc<Self> {
        Arc::new(Self {
            options,
            queues: CONNECTIONS.map(|count| Queue {
                requests: Mutex::default(),
                permits: Semaphore::new(count),
            }),
            idle: Mutex::default(),
        })
    }

    /// Runs exactly one statement. If the future is dropped, the statement may still run.
    pub(crate) async fn send(self: &Arc<Self>, class: Class, statement: String) -> Result<Reply, StoreError> {
        self.request(class, None, statement).await?.ok_or_else(no_reply)
    }

    /// Like [`send`](Self::send), for a write to the row of a lock. `key` is a literal.
    pub(crate) async fn write(
        self: &Arc<Self>,
        class: Class,
        key: &str,
        statement: String,
    ) -> Result<Reply, StoreError> {
        let probe = format!("SELECT 1 FROM {LOCKS} WHERE name = {key} FOR UPDATE NOWAIT;");
        match self.request(class, Some(probe), statement.clone()).await? {
            Some(reply) => Ok(reply),
            None => self.send(Class::Blocked, statement).await,
        }
    }

    async fn request(
        self: &Arc<Self>,
        class: Class,
        probe: Option<String>,
        statement: String,
    ) -> Result<Option<Reply>, StoreError> {
        let (reply, receiver) = oneshot::channel();
        let request = Request {
            is_probing: probe.is_some(),
            statement: probe.unwrap_or_default() + &statement,
            reply,
        };
        lock(&self.queues[class as usize].requests).push_back(request);
        // A task does the work, so that a dropped caller does not affect the others in its message.
        tokio::spawn(Arc::clone(self).serve(class));
        receiver.await.map_err(|_| no_reply())?
    }

    /// Sends requests until the queue is empty.
    async fn serve(self: Arc<Self>, class: Class) {
        let queue = &self.queues[class as usize];
        while !lock(&queue.requests).is_empty() {
            // Without a permit, there is a task that has one. It looks at the queue again after it
            // has returned its permit.
            let Ok(_permit) = queue.permits.try_acquire() else {
                return;
            };
            // The requests stay in the queue meanwhile, because another connection may become free.
            match timeout(REPLY_TIMEOUT, self.connection()).await {
                Ok(Ok(mut connection)) => match queue.send_next(class, &mut connection).await {
                    Some(()) => lock(&self.idle).push((connection, Instant::now())),
                    // After a restart or a failover, the others are useless too, and each of them
                    // would fail another retry.
                    None => lock(&self.idle).clear(),
                },
                Ok(Err(error)) => queue.fail_next(&error),
                Err(_) => queue.fail_next(&no_reply()),
            }
        }
    }

    async fn connection(&self) -> Result<Connection, StoreError> {
        let is_old = |(_, used): &mut (Connection, Instant)| used.elapsed() > MAX_IDLE;
        let old: Vec<_> = lock(&self.idle).extract_if(.., is_old).collect();
        for (connection, _) in old {
            connection.close().await;
        }
        let idle = lock(&self.idle).pop();
        match idle {
            Some((connection, _)) => Ok(connection),
            None => Connection::open(&self.options).await,
        }
    }
}

impl Queue {
    /// Removes the requests for one message. It leaves a share for each unused permit, because the
    /// server can write the commits of different connections to its disk together.
    fn take(&self, max_len: usize) -> VecDeque<Request> {
        let mut requests = lock(&self.requests);
        requests.retain(|request| !request.reply.is_closed());
        let share = requests.len().div_ceil(self.permits.available_permits() + 1);
        let (mut taken, mut len) = (VecDeque::new(), 0);
        while taken.len() < share.min(MAX_STATEMENTS)
            && let Some(request) = requests.pop_front()
        {
            let own_len = request.statement.len() + 1;
            if own_len > max_len {
                request.answer(Err(StoreError::permanent(format!(
                    "a statement of {own_len} bytes is too large for MySQL; raise `max_allowed_packet`, or cache a \
                     smaller result"
                ))));
            } else if len + own_len > max_len {
                requests.push_front(request);
                break;
            } else {
                len += own_len;
                taken.push_back(request);
            }
        }
        taken
    }

    /// Sends one message, and delivers its replies. Returns `None` if the connection is unusable.
    async fn send_next(&self, class: Class, connection: &mut Connection) -> Option<()> {
        let mut sent = self.take(connection.max_message_len());
        if sent.is_empty() {
            return Some(());
        }
        let statements: Vec<_> = sent.iter().map(|request| request.statement.as_str()).collect();
        let (mut replies, mut rows) = (connection.stream(statements.join(";")), Vec::new());
        let mut limit = match class {
            Class::Renewal => PROBE_TIMEOUT,
            Class::Other | Class::Blocked => REPLY_TIMEOUT,
        };
        let error = loop {
            match timeout(mem::replace(&mut limit, REPLY_TIMEOUT), replies.try_next())
                .await
                .ok()?
            {
                Ok(Some(Either::Right(row))) => rows.push(row),
                Ok(Some(Either::Left(result))) => {
                    let rows = mem::take(&mut rows);
                    if !mem::take(&mut sent.front_mut()?.is_probing) {
                        sent.pop_front()?.answer(Ok(Some(Reply { rows, result })));
                    }
                }
                Ok(None) => return sent.is_empty().then_some(()),
                Err(error) => break error,
            }
        };
        let number = number(&error);
        let is_locked = matches!(number, Some(LOCK_NOWAIT | LOCK_WAIT_TIMEOUT | DEADLOCK));
        match sent.pop_front()? {
            request if request.is_probing && is_locked => request.answer(Ok(None)),
            request => request.answer(Err(explain(error))),
        }
        if number.is_some() {
            // The server has skipped the rest of the message.
            let mut requests = lock(&self.requests);
            sent.into_iter().rev().for_each(|request| requests.push_front(request));
        }
        is_locked.then_some(())
    }

    fn fail_next(&self, error: &StoreError) {
        let copy = if error.is_permanent() {
            StoreError::permanent
        } else {
            StoreError::new
        };
        for request in self.take(usize::MAX) {
            request.answer(Err(copy(error.to_string())));
        }
    }
}

impl Request {
    fn answer(self, reply: Result<Option<Reply>, StoreError>) {
        // An error means that the caller has given up.
        let _ = self.reply.send(reply);
    }
}

/// Ignores poisoning, because no change under these mutexes can be left half done.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
