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
//! A silent connection is dropped. But a session whose commit has stalled outlives its connection,
//! so it still counts, until a new login finds that the server no longer has it.
//!
//! The server's limit on sessions is shared with other replicas. So a pool that meets it gives one
//! back, and does not grow for a while.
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
use sqlx::mysql::{MySqlConnectOptions, MySqlRow};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use crate::connection::Connection;
use crate::error::{DEADLOCK, LOCK_NOWAIT, LOCK_WAIT_TIMEOUT, duplicate, explain, is_session_limit, no_reply, number};
use crate::sql::LOCKS;

/// The sixteenth session is for the login that looks for stalled ones.
const SESSIONS: usize = 15;
/// The most connections that each [`Class`] uses at a time.
const SHARES: [usize; 5] = [4, 2, 8, 2, 1];
/// The requests of a message run one after the other, so this limits the delay of the last one.
const MAX_REQUESTS: usize = 32;
/// A connection that is silent for this long counts as dead.
const REPLY_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for the probe of a renewal, which waits for no row and no disk. Its lease needs a new
/// connection before it expires.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for the sweep, which reads a whole table.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after a login has failed.
const LOGIN_DELAY: Duration = Duration::from_millis(100);
/// How long the pool stays below the server's limit before it tries to grow again.
const CEILING_PERIOD: Duration = Duration::from_secs(10);
/// Firewalls and load balancers silently drop connections that are idle, often after a minute.
const MAX_IDLE: Duration = Duration::from_secs(50);

pub(crate) struct Pool {
    options: MySqlConnectOptions,
    /// One queue for each [`Class`].
    queues: [Queue; 5],
    sessions: Arc<Semaphore>,
    /// The permit for the sixteenth session.
    spare: Arc<Semaphore>,
    /// The unused sessions with the time of their last use, the most recent one last.
    idle: Mutex<Vec<(Session, Instant)>>,
    /// The ids of the sessions that were running a statement when their connections were dropped.
    abandoned: Mutex<Vec<(u64, OwnedSemaphorePermit)>>,
    /// How many sessions the pool may keep, and until when.
    ceiling: Mutex<Option<(usize, Instant)>>,
}

/// Each class has its own share of the connections, so that no burst of calls delays a renewal. If
/// the server allows fewer, an earlier class goes first.
#[derive(Clone, Copy)]
pub(crate) enum Class {
    Renewal,
    /// A renewal whose row was locked.
    BlockedRenewal,
    Other,
    /// Another write whose row was locked.
    Blocked,
    Sweep,
}

/// The reply to the statements of one request.
#[derive(Default)]
pub(crate) struct Reply {
    pub(crate) rows: Vec<MySqlRow>,
    /// The number of affected rows, for each statement.
    pub(crate) affected: Vec<u64>,
}

struct Session {
    connection: Connection,
    permit: OwnedSemaphorePermit,
}

struct Queue {
    /// The requests that are not sent yet, the oldest first.
    requests: Mutex<VecDeque<Request>>,
    /// A task needs a permit to use a connection.
    share: Arc<Semaphore>,
    /// One login at a time.
    login: Arc<Semaphore>,
}

struct Request {
    text: String,
    /// The number of statements in `text`, without the probe.
    statements: usize,
    /// True if `text` begins with a probe whose reply has not arrived.
    is_probing: bool,
    /// `None` says that the row is locked. A drop says that the outcome is unknown.
    reply: oneshot::Sender<Result<Option<Reply>, StoreError>>,
}

/// The state of a connection after a message.
enum Health {
    Usable,
    /// The server has refused a statement, perhaps because it is no longer the primary.
    Refused,
    Unanswered,
}

impl Pool {
    pub(crate) fn new(options: MySqlConnectOptions) -> Arc<Self> {
        let permits = |count| Arc::new(Semaphore::new(count));
        Arc::new(Self {
            options,
            queues: SHARES.map(|count| Queue {
                requests: Mutex::default(),
                share: permits(count),
                login: permits(1),
            }),
            sessions: permits(SESSIONS),
            spare: permits(1),
            idle: Mutex::default(),
            abandoned: Mutex::default(),
            ceiling: Mutex::default(),
        })
    }

    /// Runs the statements in one round trip. If the future is dropped, they may still run.
    pub(crate) async fn send(self: &Arc<Self>, class: Class, statements: &[String]) -> Result<Reply, StoreError> {
        self.request(class, None, statements).await?.ok_or_else(no_reply)
    }

    /// Like [`send`](Self::send), for a write to the row of a lock. `key` is a literal.
    pub(crate) async fn write(
        self: &Arc<Self>,
        class: Class,
        key: &str,
        statements: &[String],
    ) -> Result<Reply, StoreError> {
        let probe = format!("SELECT 1 FROM {LOCKS} WHERE name = {key} FOR UPDATE NOWAIT;");
        match self.request(class, Some(probe), statements).await? {
            Some(reply) => Ok(reply),
            None if matches!(class, Class::Renewal) => self.send(Class::BlockedRenewal, statements).await,
            None => self.send(Class::Blocked, statements).await,
        }
    }

    async fn request(
        self: &Arc<Self>,
        class: Class,
        probe: Option<String>,
        statements: &[String],
    ) -> Result<Option<Reply>, StoreError> {
        let (reply, receiver) = oneshot::channel();
        lock(&self.queue(class).requests).push_back(Request {
            is_probing: probe.is_some(),
            text: probe.unwrap_or_default() + &statements.join(";"),
            statements: statements.len(),
            reply,
        });
        // In a task, so that concurrent requests are spread evenly over the connections.
        let pool = Arc::clone(self);
        tokio::spawn(async move { pool.dispatch() });
        receiver.await.map_err(|_| no_reply())?
    }

    fn queue(&self, class: Class) -> &Queue {
        &self.queues[class as usize]
    }

    /// Gives the waiting requests to idle sessions, and logs in if there are too few. Whoever adds
    /// a request or a session, or returns a permit, calls this afterwards.
    fn dispatch(self: &Arc<Self>) {
        let mut idle = lock(&self.idle);
        for (session, _) in idle.extract_if(.., |(_, used)| used.elapsed() > MAX_IDLE) {
            tokio::spawn(session.connection.close());
        }
        let (open, ceiling) = (idle.len() + self.in_use(), self.ceiling());
        let mut surplus = open.saturating_sub(ceiling);
        for class in [
            Class::Renewal,
            Class::BlockedRenewal,
            Class::Other,
            Class::Blocked,
            Class::Sweep,
        ] {
            // A renewal may exceed the ceiling, because all other sessions may be stuck.
            let is_renewal = matches!(class, Class::Renewal | Class::BlockedRenewal);
            while !is_renewal
                && surplus > 0
                && let Some((session, _)) = idle.pop()
            {
                tokio::spawn(session.connection.close());
                surplus -= 1;
            }
            let queue = self.queue(class);
            while queue.has_requests()
                && let Ok(share) = Arc::clone(&queue.share).try_acquire_owned()
            {
                let Some((session, _)) = idle.pop() else {
                    if is_renewal || open < ceiling {
                        self.start_login(queue);
                    }
                    break;
                };
                // The server can write the commits of different connections to its disk together.
                let messages = queue.share.available_permits().min(idle.len()) + 1;
                let requests = queue.take(messages, session.connection.max_message_len());
                tokio::spawn(Arc::clone(self).serve(class, session, requests, share));
            }
        }
    }

    async fn serve(
        self: Arc<Self>,
        class: Class,
        mut session: Session,
        requests: VecDeque<Request>,
        share: OwnedSemaphorePermit,
    ) {
        let health = self.queue(class).send(class, &mut session.connection, requests).await;
        let mut idle = lock(&self.idle);
        if let Health::Usable = health {
            idle.push((session, Instant::now()));
        } else {
            // After a restart or a failover, the others are useless too, and each of them would
            // fail another retry.
            idle.clear();
            let Session { connection, permit } = session;
            lock(&self.abandoned).extend(matches!(health, Health::Unanswered).then_some((connection.id(), permit)));
        }
        // In this order, so that nobody counts the session both as idle and as in use.
        drop((share, idle));
        self.dispatch();
    }

    fn start_login(self: &Arc<Self>, queue: &Queue) {
        let Ok(login) = Arc::clone(&queue.login).try_acquire_owned() else {
            return;
        };
        let permit = Arc::clone(&self.sessions).try_acquire_owned().ok();
        let needs_spare = permit.is_none() && !lock(&self.abandoned).is_empty();
        let spare = needs_spare
            .then(|| Arc::clone(&self.spare).try_acquire_owned().ok())
            .flatten();
        if permit.is_none() && spare.is_none() {
            return;
        }
        let pool = Arc::clone(self);
        tokio::spawn(async move {
            let session = timeout(REPLY_TIMEOUT, pool.log_in(permit)).await;
            match session.unwrap_or_else(|_| Err(no_reply())) {
                Ok(session) => lock(&pool.idle).push((session, Instant::now())),
                Err(error) => {
                    pool.login_failed(&error);
                    sleep(LOGIN_DELAY).await;
                }
            }
            drop((login, spare));
            pool.dispatch();
        });
    }

    /// Without a permit, this takes the permit of an abandoned session that has ended.
    async fn log_in(&self, permit: Option<OwnedSemaphorePermit>) -> Result<Session, StoreError> {
        let mut connection = Connection::open(&self.options).await?;
        if permit.is_none() {
            let busy = connection.busy_sessions().await?;
            lock(&self.abandoned).retain(|(id, _)| busy.contains(id));
        }
        let Some(permit) = permit.or_else(|| Arc::clone(&self.sessions).try_acquire_owned().ok()) else {
            connection.close().await;
            return Err(StoreError::new(
                "MySQL has not finished earlier statements; check its disk, and its semi-synchronous replicas",
            ));
        };
        Ok(Session { connection, permit })
    }

    fn in_use(&self) -> usize {
        let free: usize = self.queues.iter().map(|queue| queue.share.available_permits()).sum();
        SHARES.iter().sum::<usize>() - free
    }

    fn ceiling(&self) -> usize {
        let ceiling = lock(&self.ceiling).filter(|(_, until)| Instant::now() < *until);
        ceiling.map_or(usize::MAX, |(sessions, _)| sessions)
    }

    /// Fails the waiting requests, unless there is a session to wait for.
    fn login_failed(&self, error: &StoreError) {
        let open = lock(&self.idle).len() + self.in_use();
        if open > 0 {
            if is_session_limit(error) {
                // Keep a second session, so that one slow statement does not stop all calls.
                let kept = (open - 1).max(2);
                *lock(&self.ceiling) = Some((kept, Instant::now() + CEILING_PERIOD));
            }
            return;
        }
        for request in self
            .queues
            .iter()
            .flat_map(|queue| mem::take(&mut *lock(&queue.requests)))
        {
            request.answer(Err(duplicate(error)));
        }
    }
}

impl Queue {
    fn has_requests(&self) -> bool {
        let mut requests = lock(&self.requests);
        while requests.pop_front_if(|request| request.reply.is_closed()).is_some() {}
        !requests.is_empty()
    }

    /// Removes the requests for the first of this many messages.
    fn take(&self, messages: usize, max_len: usize) -> VecDeque<Request> {
        let mut requests = lock(&self.requests);
        requests.retain(|request| !request.reply.is_closed());
        let count = requests.len().div_ceil(messages).min(MAX_REQUESTS);
        let (mut taken, mut len) = (VecDeque::new(), 0);
        while taken.len() < count
            && let Some(request) = requests.pop_front()
        {
            let own_len = request.text.len() + 1;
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

    /// Sends one message, and delivers its replies.
    async fn send(&self, class: Class, connection: &mut Connection, mut sent: VecDeque<Request>) -> Health {
        if sent.is_empty() {
            return Health::Usable;
        }
        let texts: Vec<_> = sent.iter().map(|request| request.text.as_str()).collect();
        let (mut results, mut reply) = (connection.stream(texts.join(";")), Reply::default());
        let (mut limit, later_limit) = match class {
            Class::Renewal => (PROBE_TIMEOUT, REPLY_TIMEOUT),
            Class::Sweep => (SWEEP_TIMEOUT, SWEEP_TIMEOUT),
            _ => (REPLY_TIMEOUT, REPLY_TIMEOUT),
        };
        let error = loop {
            let limit = mem::replace(&mut limit, later_limit);
            match (timeout(limit, results.try_next()).await, sent.front_mut()) {
                (Ok(Ok(Some(Either::Right(row)))), _) => reply.rows.push(row),
                (Ok(Ok(Some(Either::Left(_)))), Some(first)) if first.is_probing => {
                    first.is_probing = false;
                    reply = Reply::default();
                }
                (Ok(Ok(Some(Either::Left(result)))), _) => {
                    reply.affected.push(result.rows_affected());
                    if let Some(first) = sent.pop_front_if(|first| first.statements == reply.affected.len()) {
                        first.answer(Ok(Some(mem::take(&mut reply))));
                    }
                }
                (Ok(Ok(None)), None) => return Health::Usable,
                (Ok(Err(error)), _) => break error,
                (Ok(Ok(None)) | Err(_), _) => return Health::Unanswered,
            }
        };
        let number = number(&error);
        let is_locked = matches!(number, Some(LOCK_NOWAIT | LOCK_WAIT_TIMEOUT | DEADLOCK));
        if let Some(first) = sent.pop_front() {
            let reply = if first.is_probing && is_locked {
                Ok(None)
            } else {
                Err(explain(error))
            };
            first.answer(reply);
        }
        if number.is_none() {
            return Health::Unanswered;
        }
        // The server has skipped the rest of the message.
        let mut requests = lock(&self.requests);
        sent.into_iter().rev().for_each(|request| requests.push_front(request));
        if is_locked { Health::Usable } else { Health::Refused }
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
