//! One connection to a server, with many requests in flight.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use futures_util::future::{Either, select};
use redis::{Cmd, RedisError, Value};
use tokio_util::sync::CancellationToken;

use super::batch::{MAX_SHEDDABLE_IN_FLIGHT, Operation, Withdrawal};
use super::connection_pool::ConnectionsShared;
use super::endpoint::Opened;
use super::error::{CLUSTER_NODE, classify, code, is_forbidden, no_reply};
use super::native_commands::NativeCommands;
use super::script::{Merge, ScriptCall, SentScripts};
use crate::backend::backlog::{Sheddable, overloaded};
use crate::backend::{Applied, BackendError};
use crate::background::clock::BootInstant;
use crate::background::latency::{Latency, STALL_TIMEOUT};
use crate::background::runtime::Deadline;

/// Requests are sent in batches once more than this many are in flight. Below that, batching is no
/// faster than sending each request separately.
const MAX_UNBATCHED: usize = 4;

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
    opened: Opened,
    /// The number of failovers that the client had seen when this connection was opened. If that
    /// number has grown since, the connection leads to a former master.
    pub(crate) failover_epoch: u64,
    pub(crate) opened_at: BootInstant,
    /// The pool that owns this connection and replaces it when it dies.
    connections: Weak<ConnectionsShared>,
    native_commands: Option<NativeCommands>,
    sent_scripts: SentScripts,
    in_flight: AtomicUsize,
    /// The number of replies delivered to callers.
    replies: AtomicU64,
    latency: Latency,
    /// True if no reply has arrived for a while. The connection gets no new requests until a reply
    /// arrives.
    is_stalled: AtomicBool,
    /// Cancelled when this connection is declared dead, which aborts its requests.
    pub(crate) dead: CancellationToken,
}

impl Connection {
    pub(crate) fn new(
        opened: Opened,
        native_commands: Option<NativeCommands>,
        connections: &Arc<ConnectionsShared>,
        failover_epoch: u64,
    ) -> Self {
        let state = ConnectionState {
            opened,
            failover_epoch,
            opened_at: connections.now(),
            connections: Arc::downgrade(connections),
            native_commands,
            sent_scripts: SentScripts::default(),
            in_flight: AtomicUsize::new(0),
            replies: AtomicU64::new(0),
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
        self.state.replies.load(Ordering::Relaxed) + self.state.opened.batcher.answered()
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

    /// Returns a [`Withdrawal`] if an acquire may have to wait in the backlog. Otherwise it would
    /// not be worth its allocation.
    pub(crate) fn withdrawal(&self) -> Option<Withdrawal> {
        (self.state.in_flight.load(Ordering::Relaxed) >= MAX_SHEDDABLE_IN_FLIGHT).then(Withdrawal::default)
    }

    /// Returns true if the server supports `SET … NX GET`, which can acquire a free lock without a
    /// script.
    pub(crate) fn has_native_commands(&self) -> bool {
        self.state.native_commands.is_some()
    }

    pub(crate) fn delete_if_equal(&self, key: &str, value: String) -> Operation {
        let native = self.state.native_commands;
        match native.and_then(|native| native.delete_if_equal(key, &value)) {
            Some(command) => Operation::Command(command),
            None => Operation::Delete {
                key: key.to_owned(),
                value,
            },
        }
    }

    /// Returns false if the connection's runtime has shut down, or the server has closed the
    /// connection.
    pub(crate) fn is_open(&self) -> bool {
        self.state.opened.driver.strong_count() > 0
    }

    /// Runs a script by its hash, or by its source if the server replies NOSCRIPT.
    ///
    /// The first call of a script on this connection sends the source at once. After a restart or a
    /// failover it would otherwise take two round trips, and later calls could overtake it.
    pub(crate) async fn run_script(&self, call: &ScriptCall, deadline: &Deadline) -> Result<Value, CommandError> {
        if !self.state.sent_scripts.insert(call) {
            match self.send(call.by_hash(), call.merge, Some(call), deadline).await {
                Err(CommandError::NoScript) => {}
                // The batcher may have merged this call with others, and one forbidden key fails
                // them all. Retry this call alone.
                Err(CommandError::Other(failure)) if call.merge.is_some() && is_forbidden(&failure) => {}
                reply => return reply,
            }
        }
        let with_source = call.with_source();
        Box::pin(self.send(&with_source, None, Some(call), deadline)).await
    }

    pub(crate) async fn run_command(&self, command: &Cmd, deadline: &Deadline) -> Result<Value, CommandError> {
        self.send(command, None, None, deadline).await
    }

    async fn send(
        &self,
        command: &Cmd,
        merge: Option<Merge>,
        call: Option<&ScriptCall>,
        deadline: &Deadline,
    ) -> Result<Value, CommandError> {
        let reply = pin!(async {
            let withdrawal = call.and_then(|call| call.withdrawal.clone());
            if self.is_busy() || withdrawal.is_some() {
                let sheddable = call.and_then(|call| call.sheddable);
                let operation = match merge {
                    Some(merge) => Operation::Merged(command.clone(), merge),
                    None => Operation::Command(command.clone()),
                };
                let replies = self.state.opened.batcher.send(operation, sheddable, withdrawal).await?;
                return Ok(replies.map(|replies| replies.into_values().next().unwrap_or_default()));
            }
            let mut multiplexed = self.state.opened.connection.clone();
            Box::pin(async move { multiplexed.send_packed_command(command).await })
                .await
                .map(Some)
        });
        let reply = self.exchange(reply, deadline).await?;
        self.check(reply.ok_or_else(overloaded)?)
    }

    /// Sends the commands of an operation together, and returns its replies.
    pub(crate) async fn run(
        &self,
        mut operation: Operation,
        deadline: &Deadline,
    ) -> Result<impl Iterator<Item = Result<Value, CommandError>> + use<'_>, CommandError> {
        let batcher = &self.state.opened.batcher;
        // Box the large `send_alone` future, so that batched requests do not pay for copying it.
        let replies = pin!(async {
            let withdrawal = operation.take_withdrawal();
            if self.is_busy() || withdrawal.is_some() {
                let sheddable = operation.set_key().map(|key| Sheddable::new(key, deadline));
                return batcher.send(operation, sheddable, withdrawal).await;
            }
            let connection = self.state.opened.connection.clone();
            Box::pin(batcher.send_alone(connection, operation)).await.map(Some)
        });
        let replies = self.exchange(replies, deadline).await?.ok_or_else(overloaded)?;
        Ok(replies.into_values().map(|reply| self.check(reply)))
    }

    fn is_busy(&self) -> bool {
        self.state.in_flight.load(Ordering::Relaxed) > MAX_UNBATCHED || self.state.opened.batcher.has_unsent()
    }

    fn check(&self, reply: Value) -> Result<Value, CommandError> {
        match reply {
            Value::ServerError(error) => Err(self.command_error(error.into())),
            reply => Ok(reply),
        }
    }

    /// Awaits `reply` until the deadline, or until the connection is found to be dead. `reply` is
    /// borrowed, because taking it by value would make the returned future several times larger.
    async fn exchange<T>(
        &self,
        mut reply: Pin<&mut impl Future<Output = Result<T, RedisError>>>,
        deadline: &Deadline,
    ) -> Result<T, CommandError> {
        let (state, runtime) = (&*self.state, deadline.runtime());
        let _in_flight = InFlight::new(&state.in_flight);
        let (sent, progress) = (runtime.clock.now(), self.progress());
        let stalled_at = sent.plus(state.latency.stall_timeout(deadline.at().since(sent)));
        // Use `if let` instead of `match`, which would keep the timeout's result alive across the
        // second await and so enlarge this future.
        let reply = if let Ok(reply) = runtime.timeout_at(stalled_at.min(deadline.at()), reply.as_mut()).await {
            reply
        } else {
            match select(reply, Box::pin(self.until_hopeless(sent, progress, deadline))).await {
                Either::Left((reply, _)) => reply,
                Either::Right(_) => return Err(no_reply("waiting for a reply from", Applied::Unknown).into()),
            }
        };
        let reply = reply.map_err(|error| self.command_error(error))?;
        let latency = runtime.clock.now().since(sent);
        state.latency.record(latency);
        runtime.latency.record(latency);
        state.replies.fetch_add(1, Ordering::Relaxed);
        self.recover();
        Ok(reply)
    }

    /// Resolves when an overdue request should be given up: at its deadline, or once this
    /// connection is found to be dead. The `redis` crate would wait forever on a dead connection.
    ///
    /// `progress` is the value of [`Self::progress`] when the request was sent.
    async fn until_hopeless(&self, sent: BootInstant, mut progress: u64, deadline: &Deadline) {
        let state = &*self.state;
        // If less than the minimum stall timeout has passed, the request is overdue only because
        // its deadline was very short. That can happen on a healthy connection, so give the request
        // up without marking the connection as stalled.
        if deadline.runtime().clock.now().since(sent) < STALL_TIMEOUT.0 {
            return;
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
                return;
            }
        }
    }

    fn command_error(&self, error: RedisError) -> CommandError {
        let (error, is_broken) = parse_error(error);
        if is_broken && let Some(connections) = self.state.connections.upgrade() {
            let same_server = matches!(error, CommandError::Unavailable(_));
            connections.discard(self, same_server);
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

/// Classifies an error. The bool is true if the connection should be replaced.
pub(crate) fn parse_error(error: RedisError) -> (CommandError, bool) {
    let code = code(&error).map(str::to_owned);
    let (address, _) = error.redirect_node().unwrap_or_default();
    match code.as_deref() {
        Some("NOSCRIPT") => (CommandError::NoScript, false),
        Some("MOVED") if !address.is_empty() => (CommandError::Moved(address.to_owned()), false),
        Some("ASK") if !address.is_empty() => (CommandError::Ask(address.to_owned()), false),
        Some("TRYAGAIN" | "CROSSSLOT") => (CommandError::SeveralSlots(classify(error)), false),
        Some("CLUSTERDOWN") => (CommandError::Unavailable(classify(error)), false),
        // Reconnect, because a failover may have demoted this server, and the same address may now
        // lead to the new master.
        Some("READONLY" | "MASTERDOWN" | "NOREPLICAS") => (CommandError::Unavailable(classify(error)), true),
        // The server, or a proxy in front of it, has logged this connection out. Reconnect, because
        // the client logs in only when it connects.
        Some("NOAUTH") => (CommandError::Other(classify(error)), true),
        Some(_) => (CommandError::Other(classify(error)), false),
        // Not an error reply: the connection broke.
        None => (CommandError::Other(classify(error)), true),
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
                "the Redis server replied NOSCRIPT (unknown script), although it was just sent the script; try again",
            ),
            CommandError::Moved(_) | CommandError::Ask(_) => Self::permanent(CLUSTER_NODE),
        }
    }
}
