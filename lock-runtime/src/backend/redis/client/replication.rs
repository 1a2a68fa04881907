//! One server and its replicas. A script call can wait until the replicas confirm its writes
//! (`min_replicas`).

use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value, cmd};
use tokio::sync::{Semaphore, watch};

use super::batch::{Operation, command};
use super::connection::{CommandError, Connection};
use super::connection_pool::Connections;
use super::endpoint::ServerLocator;
use super::reply;
use super::script::ScriptCall;
use crate::backend::{Applied, BackendError, BackendErrorKind};
use crate::background::runtime::{Deadline, RuntimeRef};
use crate::mutex::Mutex;

const MAX_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of calls that can wait for replicas concurrently.
const MAX_WAIT_CONNECTIONS: usize = 16;

/// A server and its replicas. Connects on the first request.
#[derive(Clone)]
pub(crate) struct ReplicatedServer {
    pub(crate) connections: Connections,
    replica_waits: Arc<ReplicaWaits>,
}

/// The connection pool for calls that wait for replicas.
///
/// WAIT blocks its connection and counts only that connection's writes. Each such call therefore
/// uses a dedicated connection, and delays no other request.
struct ReplicaWaits {
    permits: Semaphore,
    idle: Mutex<Vec<Connections>>,
}

/// Requires replicas to confirm a script's writes before the script call succeeds (`min_replicas`).
pub(crate) struct ReplicaConfirmation {
    pub(crate) replicas: usize,
    /// Returns true if the script's reply shows that it wrote something.
    pub(crate) has_written: fn(&Value) -> bool,
    /// Reverts the write if too few replicas confirm it.
    pub(crate) undo: ScriptCall,
}

impl ReplicatedServer {
    pub(crate) fn new(
        locator: Arc<dyn ServerLocator>,
        data_loss_epoch: &Arc<watch::Sender<u64>>,
        background: &RuntimeRef,
        per_runtime: bool,
    ) -> Self {
        let replica_waits = ReplicaWaits {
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

    /// Runs a script. With a `confirmation`, the script runs on a dedicated connection, and the
    /// call waits for the replicas if the script wrote something.
    ///
    /// Set `with_asking` after an ASK redirect: a cluster node serves a slot that is still
    /// migrating to it only if ASKING is sent first.
    pub(crate) async fn run_script(
        &self,
        call: &ScriptCall,
        with_asking: bool,
        confirmation: Option<&ReplicaConfirmation>,
        deadline: &Deadline,
    ) -> Result<Value, CommandError> {
        match confirmation {
            None => run(&self.connection(deadline).await?, call, with_asking, deadline).await,
            // Boxed to keep the future small for calls that need no confirmation.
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
        let idle = self.replica_waits.idle.lock().pop();
        let connections = idle.unwrap_or_else(|| self.connections.dedicated());
        let connection = connections.get(deadline).await.map_err(CommandError::Unavailable)?;
        let reply = run(&connection, call, with_asking, deadline).await?;
        let result = if (confirmation.has_written)(&reply) {
            wait_for_replicas(&connection, reply, confirmation, deadline).await
        } else {
            Ok(reply)
        };
        // Do not reuse the connection after a failure, because a request may still be in flight on
        // it.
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
    // Use EVAL, not EVALSHA: ASKING covers only the next command, so a retry after NOSCRIPT would
    // run without ASKING.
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
            format!(
                "only {count} of {wanted} replicas (min_replicas) confirmed the lease in time, so the lease was released; check that the replicas are reachable"
            ),
        ),
        Ok(other) => reply::unexpected(&other),
        Err(failure) => failure,
    };
    // Use the same connection, so that the undo arrives after the write.
    let applied = match connection.run_script(&confirmation.undo, deadline).await {
        Ok(_) => Applied::No,
        Err(_) => Applied::Unknown,
    };
    Err(BackendError { applied, ..failure }.into())
}

fn too_many_waits() -> BackendError {
    BackendError::new(
        BackendErrorKind::Transient,
        Applied::NotSent,
        format!(
            "the request was not sent, because {MAX_WAIT_CONNECTIONS} requests (the maximum) are already waiting for replicas (min_replicas); check that the replicas are reachable"
        ),
    )
}

/// Builds a WAIT whose timeout is half the remaining time. The rest is kept for undoing the write
/// if the replicas do not confirm it.
fn wait_command(replicas: usize, deadline: &Deadline) -> Cmd {
    let time = (deadline.left() / 2).min(MAX_WAIT_TIMEOUT);
    // At least 1 ms, because a timeout of 0 waits forever.
    command(("WAIT", replicas, time.as_millis().max(1).to_string()))
}
