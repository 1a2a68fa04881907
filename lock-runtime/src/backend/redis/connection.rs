//! One connection to a server, with many requests in flight.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisError, Value};

use super::super::{Applied, Failure};
use super::connections::ConnectionsShared;
use super::error::{classify, code, no_reply};
use super::scripts::ScriptCall;
use super::server_version::PlainCommands;
use crate::background::clock::BootInstant;
use crate::background::runtime::Deadline;

/// A connection without a reply for this long is dead. After a shorter timeout the lease may only be short; then
/// [`MAX_TIMEOUTS`] timeouts in a row count.
const DEAD_CONNECTION_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_TIMEOUTS: u32 = 3;

/// Cheap to clone. Requests arrive at the server in the order in which they were sent.
#[derive(Clone)]
pub(in crate::backend) struct Connection {
    multiplexed: MultiplexedConnection,
    pub(super) state: Arc<ConnectionState>,
}

pub(super) struct ConnectionState {
    /// Identifies the connection, so that a late error of an old one does not close its successor.
    pub(super) id: u64,
    /// The epoch in which it was opened. In a later one it leads to an old master.
    pub(super) failover_epoch: u64,
    pub(super) opened_at: BootInstant,
    /// Replaces this connection when it is dead.
    pub(super) connections: Weak<ConnectionsShared>,
    /// The commands that the server has in place of scripts.
    pub(super) plain_commands: Option<PlainCommands>,
    /// How many requests in a row timed out.
    pub(super) timeouts: AtomicU32,
    /// Counted for [`BatchingStream`](super::write_batching::BatchingStream).
    pub(super) in_flight: Arc<AtomicUsize>,
}

impl Connection {
    pub(super) fn new(multiplexed: MultiplexedConnection, state: ConnectionState) -> Self {
        Self {
            multiplexed,
            state: Arc::new(state),
        }
    }

    /// Returns true if the server can acquire and release without scripts.
    pub(super) fn has_plain_commands(&self) -> bool {
        self.state.plain_commands.is_some()
    }

    /// The command that deletes a key with this value. `None`: the server has none.
    pub(super) fn delete_if_equal(&self, key: &str, value: &str) -> Option<Cmd> {
        self.state.plain_commands?.delete_if_equal(key, value)
    }

    /// Returns false if the runtime of the connection has ended, or the server has closed it.
    pub(super) fn is_open(&self) -> bool {
        // The stream has the other reference.
        Arc::strong_count(&self.state.in_flight) > 1
    }

    /// Runs a script. If the server does not know it (after a restart, a failover or SCRIPT FLUSH), a second round trip
    /// sends its source.
    pub(super) async fn run_script(&self, call: &ScriptCall, deadline: &Deadline) -> Result<Value, CommandError> {
        match self.run_command(call.by_hash(), deadline).await {
            Err(CommandError::NoScript) => self.run_command(&call.with_source(), deadline).await,
            reply => reply,
        }
    }

    /// Sends one command.
    pub(super) async fn run_command(&self, command: &Cmd, deadline: &Deadline) -> Result<Value, CommandError> {
        let mut connection = self.multiplexed.clone();
        let reply = pin!(connection.send_packed_command(command));
        let reply = self.exchange(reply, deadline).await?;
        self.check(reply)
    }

    /// Sends several commands together. Returns one reply for each, in order.
    pub(super) async fn run_commands(
        &self,
        commands: &Pipeline,
        deadline: &Deadline,
    ) -> Result<Vec<Result<Value, CommandError>>, CommandError> {
        let mut connection = self.multiplexed.clone();
        let replies = pin!(connection.send_packed_commands(commands, 0, commands.len()));
        let replies = self.exchange(replies, deadline).await?;
        Ok(replies.into_iter().map(|reply| self.check(reply)).collect())
    }

    fn check(&self, reply: Value) -> Result<Value, CommandError> {
        match reply {
            Value::ServerError(error) => Err(self.command_error(error.into())),
            reply => Ok(reply),
        }
    }

    /// `reply` is a pointer, because a future that is passed by value makes the caller's future several times as large.
    async fn exchange<T>(
        &self,
        reply: Pin<&mut impl Future<Output = Result<T, RedisError>>>,
        deadline: &Deadline,
    ) -> Result<T, CommandError> {
        let in_flight = InFlight::new(&self.state.in_flight);
        let timeout = deadline.left();
        let reply = deadline.limit(reply).await;
        drop(in_flight);
        if let Ok(reply) = reply {
            self.state.timeouts.store(0, Ordering::Relaxed);
            return reply.map_err(|error| self.command_error(error));
        }
        // The library keeps such a connection for ever. Every later command on it would time out, too.
        let timeouts = self.state.timeouts.fetch_add(1, Ordering::Relaxed) + 1;
        if timeout >= DEAD_CONNECTION_TIMEOUT || timeouts >= MAX_TIMEOUTS {
            self.discard(true);
        }
        Err(no_reply("waiting for a reply from", Applied::Unknown).into())
    }

    fn command_error(&self, error: RedisError) -> CommandError {
        let (error, is_broken) = parse_error(error);
        if is_broken {
            // An unavailable server may have a successor at the same address, but not at once.
            self.discard(matches!(error, CommandError::Unavailable(_)));
        }
        error
    }

    /// Replaces the connection. `same_server`: a new one would most probably lead to the same server, and not help yet.
    fn discard(&self, same_server: bool) {
        if let Some(connections) = self.state.connections.upgrade() {
            connections.discard(self, same_server);
        }
    }
}

/// Counts a request until it has a reply or is dropped.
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
pub(super) fn parse_error(error: RedisError) -> (CommandError, bool) {
    let code = code(&error).map(str::to_owned);
    let (address, _) = error.redirect_node().unwrap_or_default();
    match code.as_deref() {
        Some("NOSCRIPT") => (CommandError::NoScript, false),
        Some("MOVED") if !address.is_empty() => (CommandError::Moved(address.to_owned()), false),
        Some("ASK") if !address.is_empty() => (CommandError::Ask(address.to_owned()), false),
        Some("TRYAGAIN" | "CROSSSLOT") => (CommandError::SeveralSlots(classify(error)), false),
        Some("CLUSTERDOWN") => (CommandError::Unavailable(classify(error)), false),
        // This connection leads to an old master; the address may lead to the new one. A master without enough replicas
        // may have a successor, too.
        Some("READONLY" | "MASTERDOWN" | "NOREPLICAS") => (CommandError::Unavailable(classify(error)), true),
        // The server, or a proxy before it, ended the login. Only a new connection logs in again.
        Some("NOAUTH") => (CommandError::Other(classify(error)), true),
        Some(_) => (CommandError::Other(classify(error)), false),
        // Not an error reply: the connection broke.
        None => (CommandError::Other(classify(error)), true),
    }
}

/// Why a command got no usable reply.
pub(super) enum CommandError {
    NoScript,
    /// Another node of the cluster, with this address, has the slot.
    Moved(String),
    /// The slot is moving to the node with this address, which may have the key already.
    Ask(String),
    /// The keys are in several slots, or in a slot that is moving, and so on several nodes.
    SeveralSlots(Failure),
    /// Nothing was applied: the server cannot be reached, or it is not the master.
    Unavailable(Failure),
    Other(Failure),
}

impl From<Failure> for CommandError {
    fn from(failure: Failure) -> Self {
        Self::Other(failure)
    }
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Other(failure) | CommandError::SeveralSlots(failure) | CommandError::Unavailable(failure) => {
                failure
            }
            CommandError::NoScript => Self::transient("the server forgot a script that it had just been sent"),
            CommandError::Moved(_) | CommandError::Ask(_) => Self::permanent(
                "this is a node of a Redis Cluster, which is reached by redis+cluster://host:port,host:port",
            ),
        }
    }
}
