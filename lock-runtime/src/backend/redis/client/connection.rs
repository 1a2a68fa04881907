//! One connection to a server, with many requests in flight.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};
use redis::{Cmd, RedisError, Value};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;

use super::batch::{Operation, Replies, command};
use super::connection_pool::ConnectionsShared;
use super::error::{CLUSTER_NODE, classify, code, no_reply};
use super::multiplexer::Multiplexer;
use super::reply;
use super::script::{ScriptCall, SentScripts};
use crate::backend::{Applied, Away, BackendError, BackendResult, admit};
use crate::background::clock::BootInstant;
use crate::background::latency::{Latency, MIN_STALL_TIMEOUT};
use crate::background::runtime::Deadline;

/// Limits the acquires in flight, so that renewals and releases never queue behind more than this
/// many requests.
const MAX_ACQUIRES_IN_FLIGHT: usize = 4_096;
/// How long the server waits for its replicas.
const WAIT_TIMEOUT: Duration = Duration::from_millis(500);

/// A connection to a server. It is cheap to clone, and requests arrive in the order in which they
/// were sent.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) state: Arc<ConnectionState>,
}

// Aligned to keep the `Arc`'s reference count, which every request updates, off the cache lines of
// these fields (false sharing).
#[repr(align(64))]
pub(crate) struct ConnectionState {
    multiplexer: Multiplexer,
    /// The number of failovers that the client had seen when this connection was opened. If that
    /// number has grown since, the connection leads to a former master.
    pub(crate) failover_epoch: u64,
    pub(crate) opened_at: BootInstant,
    /// The pool that owns this connection and replaces it when it dies.
    connections: Weak<ConnectionsShared>,
    has_set_nx_get: bool,
    sent_scripts: SentScripts,
    in_flight: AtomicUsize,
    acquires: Semaphore,
    /// How many WAIT commands have been sent.
    waits: AtomicU64,
    /// The last completed WAIT. Locked while a WAIT is in flight.
    last_wait: tokio::sync::Mutex<CompletedWait>,
    latency: Latency,
    /// True if no reply has arrived for a while. The connection gets no new requests until a reply
    /// arrives.
    is_stalled: AtomicBool,
    /// Cancelled when this connection is declared dead, which aborts its requests.
    pub(crate) dead: CancellationToken,
}

#[derive(Default)]
struct CompletedWait {
    /// The value of `waits` once this WAIT was counted.
    number: u64,
    /// How many replicas have confirmed the writes before it.
    replicas: usize,
}

impl Connection {
    pub(crate) fn new(
        multiplexer: Multiplexer,
        has_set_nx_get: bool,
        connections: &Arc<ConnectionsShared>,
        failover_epoch: u64,
    ) -> Self {
        let state = ConnectionState {
            multiplexer,
            failover_epoch,
            opened_at: connections.now(),
            connections: Arc::downgrade(connections),
            has_set_nx_get,
            sent_scripts: SentScripts::default(),
            in_flight: AtomicUsize::new(0),
            acquires: Semaphore::new(MAX_ACQUIRES_IN_FLIGHT),
            waits: AtomicU64::new(0),
            last_wait: tokio::sync::Mutex::default(),
            latency: Latency::default(),
            is_stalled: AtomicBool::new(false),
            dead: CancellationToken::new(),
        };
        Self { state: Arc::new(state) }
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.state, &other.state)
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.state.is_stalled.load(Ordering::Acquire)
    }

    /// Returns a counter that increases as replies arrive, including replies to requests that have
    /// timed out.
    pub(crate) fn progress(&self) -> u64 {
        self.state.multiplexer.answered()
    }

    /// Makes a stalled connection usable again after it has received a reply.
    pub(crate) fn recover(&self) {
        if self.is_stalled()
            && !self.state.dead.is_cancelled()
            && let Some(connections) = self.state.connections.upgrade()
        {
            self.state.is_stalled.store(false, Ordering::Release);
            connections.recovered.notify_waiters();
        }
    }

    pub(crate) fn has_requests(&self) -> bool {
        self.state.in_flight.load(Ordering::Relaxed) > 0
    }

    /// Waits until an acquire may be sent. Keep the permit until its reply has arrived.
    pub(crate) async fn admit(&self, deadline: &Deadline) -> BackendResult<SemaphorePermit<'_>> {
        admit(&self.state.acquires, || self.progress(), deadline).await
    }

    /// Returns how many replicas have confirmed all writes on this connection so far. Concurrent
    /// callers share one WAIT.
    pub(crate) async fn wait_for_replicas(&self, wanted: usize, deadline: &Deadline) -> BackendResult<usize> {
        let earlier_waits = self.state.waits.load(Ordering::Relaxed);
        let last = deadline.limit(self.state.last_wait.lock()).await;
        let mut last = last.map_err(|_| no_reply("waiting for the replicas of", Applied::Unknown))?;
        if last.number <= earlier_waits {
            let number = self.state.waits.fetch_add(1, Ordering::Relaxed) + 1;
            let wait = command(("WAIT", wanted, crate::duration::millis(WAIT_TIMEOUT)));
            let replicas = match self.run_command(&wait, deadline).await? {
                Value::Int(count) => usize::try_from(count).unwrap_or(0),
                other => return Err(reply::unexpected(&other)),
            };
            *last = CompletedWait { number, replicas };
        }
        Ok(last.replicas)
    }

    /// Returns true if the server supports `SET … NX GET`, which can acquire a free lock without a
    /// script.
    pub(crate) fn has_set_nx_get(&self) -> bool {
        self.state.has_set_nx_get
    }

    /// Runs a script by its hash, or by its source if the server replies NOSCRIPT.
    ///
    /// The first call of a script on this connection sends the source at once. After a restart or a
    /// failover it would otherwise take two round trips, and later calls could overtake it.
    pub(crate) async fn run_script(&self, call: &ScriptCall, deadline: &Deadline) -> Result<Value, CommandError> {
        if !self.state.sent_scripts.insert(call) {
            match self.send(call.by_hash(), call.written.clone(), deadline).await {
                Err(CommandError::NoScript) => {}
                reply => return reply,
            }
        }
        Box::pin(self.send(&call.with_source(), call.written.clone(), deadline)).await
    }

    pub(crate) async fn run_command(&self, command: &Cmd, deadline: &Deadline) -> Result<Value, CommandError> {
        self.send(command, None, deadline).await
    }

    async fn send(
        &self,
        command: &Cmd,
        written: Option<Arc<Notify>>,
        deadline: &Deadline,
    ) -> Result<Value, CommandError> {
        let operation = Operation::Commands(std::slice::from_ref(command));
        let replies = self.exchange(operation, written, deadline).await?;
        self.check(replies.into_values().next().unwrap_or_default())
    }

    /// Notifies `written` when the operation has been written to the socket.
    pub(crate) async fn run(
        &self,
        operation: Operation<'_>,
        written: Option<Arc<Notify>>,
        deadline: &Deadline,
    ) -> Result<impl Iterator<Item = Result<Value, CommandError>> + use<'_>, CommandError> {
        let replies = self.exchange(operation, written, deadline).await?;
        Ok(replies.into_values().map(|reply| self.check(reply)))
    }

    fn check(&self, reply: Value) -> Result<Value, CommandError> {
        match reply {
            Value::ServerError(error) => Err(self.command_error(error.into())),
            reply => Ok(reply),
        }
    }

    /// Awaits the replies until the deadline, or until the connection is found to be dead.
    async fn exchange(
        &self,
        operation: Operation<'_>,
        written: Option<Arc<Notify>>,
        deadline: &Deadline,
    ) -> Result<Replies, CommandError> {
        let mut reply = pin!(self.state.multiplexer.send(operation, written));
        let state = &*self.state;
        let runtime = deadline.runtime();
        let _in_flight = InFlight::new(&state.in_flight);
        let sent = runtime.clock.now();
        let progress = self.progress();
        let stalled_at = sent.plus(state.latency.stall_timeout(deadline.at().since(sent)));
        // Use `if let` instead of `match`, which would keep the timeout's result alive across the
        // second await and so enlarge this future.
        let reply = if let Ok(reply) = runtime.timeout_at(stalled_at.min(deadline.at()), reply.as_mut()).await {
            reply
        } else {
            match select(reply, Box::pin(self.until_hopeless(sent, progress, deadline))).await {
                Either::Left((reply, _)) => reply,
                Either::Right((away, _)) => {
                    let failure = no_reply("waiting for a reply from", Applied::Unknown);
                    return Err(BackendError { away, ..failure }.into());
                }
            }
        };
        let (reply, latency) = reply.map_err(|error| self.command_error(error))?;
        state.latency.record(latency);
        runtime.latency.record(latency);
        self.recover();
        Ok(reply)
    }

    /// Resolves when an overdue request should be given up: at its deadline, or once this
    /// connection is found to be dead. Returns whether the server is silent, or only slow.
    ///
    /// `progress` is the value of [`Self::progress`] when the request was sent.
    async fn until_hopeless(&self, sent: BootInstant, mut progress: u64, deadline: &Deadline) -> Away {
        let state = &*self.state;
        // If less than the minimum stall timeout has passed, the request is overdue only because
        // its deadline was very short. That can happen on a healthy connection, so give the request
        // up without marking the connection as stalled.
        if deadline.runtime().clock.now().since(sent) < MIN_STALL_TIMEOUT {
            return Away::Silent;
        }
        loop {
            let before = std::mem::replace(&mut progress, self.progress());
            if progress == before
                && !state.is_stalled.swap(true, Ordering::AcqRel)
                && let Some(connections) = state.connections.upgrade()
            {
                deadline.runtime().spawn(connections.replace_unless_slow(self.clone()));
            }
            let next_check = deadline.within(state.latency.stall_timeout(deadline.left()));
            if next_check.limit(state.dead.cancelled()).await.is_ok() || deadline.left().is_zero() {
                return if self.is_stalled() { Away::Silent } else { Away::Slow };
            }
        }
    }

    fn command_error(&self, error: RedisError) -> CommandError {
        let is_broken = needs_reconnect(&error);
        let error = parse_error(error);
        if is_broken && let Some(connections) = self.state.connections.upgrade() {
            match error {
                CommandError::Unavailable(_) => connections.discard_unless_young(self),
                _ => connections.discard(self),
            }
        }
        error
    }
}

struct InFlight<'a>(&'a AtomicUsize);

impl<'a> InFlight<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(crate) fn parse_error(error: RedisError) -> CommandError {
    let code = code(&error).map(str::to_owned);
    let (address, _) = error.redirect_node().unwrap_or_default();
    match code.as_deref() {
        Some("NOSCRIPT") => CommandError::NoScript,
        Some("MOVED") if !address.is_empty() => CommandError::Moved(address.to_owned()),
        Some("ASK") if !address.is_empty() => CommandError::Ask(address.to_owned()),
        Some("TRYAGAIN" | "CROSSSLOT") => CommandError::SeveralSlots(classify(error)),
        Some("CLUSTERDOWN" | "READONLY" | "MASTERDOWN" | "NOREPLICAS") => CommandError::Unavailable(classify(error)),
        Some(_) | None => CommandError::Other(classify(error)),
    }
}

/// Returns true if the connection that got `error` should be replaced.
fn needs_reconnect(error: &RedisError) -> bool {
    match code(error) {
        // A failover may have demoted this server, and the same address may now lead to the new
        // master.
        Some("READONLY" | "MASTERDOWN" | "NOREPLICAS") => true,
        // The server, or a proxy in front of it, has logged this connection out, and the client
        // logs in only when it connects.
        Some("NOAUTH") => true,
        Some(_) => false,
        // Not an error reply: the connection broke.
        None => true,
    }
}

/// Why a command got no usable reply.
pub(crate) enum CommandError {
    NoScript,
    /// The key's hash slot belongs to the cluster node at this address.
    Moved(String),
    /// The key's hash slot is migrating to the node at this address, which may already have the
    /// key.
    Ask(String),
    /// The command's keys may be on different nodes, because they span several hash slots or their
    /// slot is migrating.
    SeveralSlots(BackendError),
    /// Nothing was applied: the server cannot be reached, or it is not the master.
    Unavailable(BackendError),
    Other(BackendError),
}

impl From<BackendError> for CommandError {
    fn from(failure: BackendError) -> Self {
        Self::Other(failure)
    }
}

impl From<CommandError> for BackendError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Other(failure) | CommandError::SeveralSlots(failure) | CommandError::Unavailable(failure) => {
                failure
            }
            CommandError::NoScript => Self::transient(
                Away::No,
                "the Redis server replied NOSCRIPT (unknown script) even after this client resent the script; try \
                 again",
            ),
            CommandError::Moved(_) | CommandError::Ask(_) => Self::permanent(CLUSTER_NODE),
        }
    }
}
