//! One server with its replicas. An acquire can wait until replicas confirm the lease (`min_replicas`).

use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value, cmd};
use tokio::sync::{Semaphore, watch};

use super::batch::Operation;
use super::connection::{CommandError, Connection};
use super::connections::Connections;
use super::endpoint::ServerLocator;
use super::reply;
use super::script::ScriptCall;
use crate::backend::{Applied, BackendError, BackendErrorKind};
use crate::background::runtime::{Deadline, RuntimeRef};
use crate::mutex::Mutex;

/// The longest timeout of WAIT.
const MAX_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
/// How many acquires may wait for replicas at the same time.
const MAX_WAIT_CONNECTIONS: usize = 16;

/// Opens its connections at the first request.
#[derive(Clone)]
pub(crate) struct ReplicatedServer {
    pub(crate) connections: Connections,
    replica_waits: Arc<ReplicaWaits>,
}

/// The connections of acquires that wait for replicas.
///
/// WAIT blocks its connection, and counts only the writes of that connection. So each of these acquires uses a
/// connection of its own, and delays no other request.
struct ReplicaWaits {
    locator: Arc<dyn ServerLocator>,
    data_loss_epoch: Arc<watch::Sender<u64>>,
    background: RuntimeRef,
    permits: Semaphore,
    /// The unused connections. A std mutex, held for one push or pop.
    idle: Mutex<Vec<Connections>>,
}

impl ReplicaWaits {
    fn connection(&self) -> Connections {
        let idle = self.idle.lock().pop();
        idle.unwrap_or_else(|| {
            Connections::new(
                Arc::clone(&self.locator),
                Arc::clone(&self.data_loss_epoch),
                self.background.clone(),
                false,
            )
        })
    }
}

/// The condition under which an acquire with `min_replicas` succeeds.
pub(crate) struct ReplicaConfirmation {
    /// How many replicas must have the lease.
    pub(crate) replicas: usize,
    /// Returns true if the script has written something, judging by its reply.
    pub(crate) has_written: fn(&Value) -> bool,
    /// Releases the lock if too few replicas have it.
    pub(crate) undo: ScriptCall,
}

impl ReplicatedServer {
    /// `per_runtime`: callers' runtimes get connections of their own.
    pub(crate) fn new(
        locator: Arc<dyn ServerLocator>,
        data_loss_epoch: &Arc<watch::Sender<u64>>,
        background: &RuntimeRef,
        per_runtime: bool,
    ) -> Self {
        let replica_waits = ReplicaWaits {
            locator: Arc::clone(&locator),
            data_loss_epoch: Arc::clone(data_loss_epoch),
            background: background.clone(),
            permits: Semaphore::new(MAX_WAIT_CONNECTIONS),
            idle: Mutex::default(),
        };
        Self {
            connections: Connections::new(locator, Arc::clone(data_loss_epoch), background.clone(), per_runtime),
            replica_waits: Arc::new(replica_waits),
        }
    }

    pub(crate) async fn connection(&self, deadline: &Deadline) -> Result<Connection, CommandError> {
        self.connections.get(deadline).await.map_err(CommandError::Unavailable)
    }

    /// Runs a script. With a confirmation it acquires on a connection of its own, and waits for the replicas if the lock was
    /// granted. `with_asking`: the slot is moving to this node.
    pub(crate) async fn run_script(
        &self,
        call: &ScriptCall,
        with_asking: bool,
        confirmation: Option<&ReplicaConfirmation>,
        deadline: &Deadline,
    ) -> Result<Value, CommandError> {
        match confirmation {
            None => run(&self.connection(deadline).await?, call, with_asking, deadline).await,
            // Boxed, because a waiting call would otherwise have the memory for this, too.
            Some(confirmation) => Box::pin(self.run_confirmed(call, with_asking, confirmation, deadline)).await,
        }
    }

    async fn run_confirmed(
        &self,
        call: &ScriptCall,
        with_asking: bool,
        confirmation: &ReplicaConfirmation,
        deadline: &Deadline,
    ) -> Result<Value, CommandError> {
        let permit = deadline.limit(self.replica_waits.permits.acquire()).await;
        let Ok(Ok(_permit)) = permit else {
            return Err(too_many_waits().into());
        };
        let connections = self.replica_waits.connection();
        let connection = connections.get(deadline).await.map_err(CommandError::Unavailable)?;
        let reply = run(&connection, call, with_asking, deadline).await?;
        let result = if (confirmation.has_written)(&reply) {
            wait_for_replicas(&connection, reply, confirmation, deadline).await
        } else {
            Ok(reply)
        };
        // After a failure, a request may still be in flight on the connection. Then it is dropped.
        if result.is_ok() {
            self.replica_waits.idle.lock().push(connections);
        }
        result
    }
}

async fn run(
    connection: &Connection,
    call: &ScriptCall,
    with_asking: bool,
    deadline: &Deadline,
) -> Result<Value, CommandError> {
    if !with_asking {
        return connection.run_script(call, deadline).await;
    }
    // With the source, because a NOSCRIPT error would use up the ASKING.
    let commands = Operation::Commands(vec![cmd("ASKING"), call.with_source()]);
    let reply = Box::pin(connection.run(commands, deadline)).await?.nth(1);
    reply.unwrap_or_else(|| Err(reply::unexpected(&Value::Nil).into()))
}

async fn wait_for_replicas(
    connection: &Connection,
    reply: Value,
    confirmation: &ReplicaConfirmation,
    deadline: &Deadline,
) -> Result<Value, CommandError> {
    let wanted = confirmation.replicas;
    let waited = connection.run_command(&wait_command(wanted, deadline), deadline).await;
    let failure = match waited.map_err(BackendError::from) {
        Ok(Value::Int(count)) if usize::try_from(count).is_ok_and(|count| count >= wanted) => return Ok(reply),
        Ok(Value::Int(count)) => BackendError::new(
            BackendErrorKind::Unconfirmed,
            Applied::Unknown,
            format!("{count} of {wanted} replicas (min_replicas) confirmed the lease in time, so it was released"),
        ),
        Ok(other) => reply::unexpected(&other),
        Err(failure) => failure,
    };
    // On the same connection, so that it arrives after the acquire.
    let applied = match connection.run_script(&confirmation.undo, deadline).await {
        Ok(_) => Applied::No,
        Err(_) => Applied::Unknown,
    };
    Err(BackendError { applied, ..failure }.into())
}

/// Probably the replicas do not reply.
fn too_many_waits() -> BackendError {
    BackendError::new(
        BackendErrorKind::Transient,
        Applied::NotSent,
        format!("{MAX_WAIT_CONNECTIONS} acquires wait for replicas (min_replicas) already; do the replicas reply?"),
    )
}

/// Uses half of the remaining time. The other half is for the release if the replicas do not confirm.
fn wait_command(replicas: usize, deadline: &Deadline) -> Cmd {
    let time = (deadline.left() / 2).min(MAX_WAIT_TIMEOUT);
    let mut wait = cmd("WAIT");
    // At least 1: a timeout of 0 waits for ever.
    wait.arg(replicas).arg(time.as_millis().max(1).to_string());
    wait
}
