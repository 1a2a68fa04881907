//! One server and its replicas. A script call can wait until the replicas confirm its writes
//! (`min_replicas`).

use std::sync::Arc;

use redis::{Value, cmd};
use tokio::sync::watch;

use super::batch::Operation;
use super::connection::{CommandError, Connection};
use super::connection_pool::Connections;
use super::endpoint::ServerLocator;
use super::reply;
use super::script::ScriptCall;
use crate::backend::net::resolver::Resolver;
use crate::backend::{Applied, Away, BackendError, BackendErrorKind};
use crate::background::runtime::{Deadline, RuntimeRef};

/// A server and its replicas. Connects on the first request.
#[derive(Clone)]
pub(crate) struct ReplicatedServer {
    pub(crate) connections: Connections,
    /// A separate connection for acquires that wait for replicas. WAIT blocks its connection, and
    /// must not delay renewals and releases.
    confirmed: Connections,
}

impl ReplicatedServer {
    pub(crate) fn new(
        locator: Arc<dyn ServerLocator>,
        resolver: &Resolver,
        data_loss_epoch: &Arc<watch::Sender<u64>>,
        background: &RuntimeRef,
    ) -> Self {
        let connections = || {
            Connections::new(
                Arc::clone(&locator),
                resolver.clone(),
                Arc::clone(data_loss_epoch),
                background.clone(),
            )
        };
        Self {
            connections: connections(),
            confirmed: connections(),
        }
    }

    pub(crate) async fn connection(&self, deadline: &Deadline) -> Result<Connection, CommandError> {
        self.connections.get(deadline).await.map_err(CommandError::Unavailable)
    }

    /// Runs a script. After an `Unconfirmed` error, the caller must undo the script's writes.
    ///
    /// Set `with_asking` after an ASK redirect: a cluster node serves a slot that is still
    /// migrating to it only if ASKING is sent first.
    pub(crate) async fn run_script(
        &self,
        call: &ScriptCall,
        with_asking: bool,
        deadline: &Deadline,
    ) -> Result<Value, CommandError> {
        let Some(acquire) = call.acquire else {
            return run(&self.connection(deadline).await?, call, with_asking, deadline).await;
        };
        let wanted = acquire.min_replicas;
        let connections = if wanted > 0 { &self.confirmed } else { &self.connections };
        let connection = connections.get(deadline).await.map_err(CommandError::Unavailable)?;
        let _permit = connection.admit(deadline).await?;
        let reply = run(&connection, call, with_asking, deadline).await?;
        if wanted == 0 || !(acquire.is_granted)(&reply) {
            return Ok(reply);
        }
        let count = Box::pin(connection.wait_for_replicas(wanted, deadline)).await;
        let count = count.map_err(BackendError::in_later_step)?;
        if count < wanted {
            let reason = format!(
                "the lock was not acquired, because too few replicas confirmed it in time ({count} confirmed, \
                 `min_replicas` is {wanted}); check that the replicas are reachable"
            );
            return Err(
                BackendError::new(BackendErrorKind::Unconfirmed, Away::Refusing, Applied::Unknown, reason).into(),
            );
        }
        Ok(reply)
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
    let commands = [cmd("ASKING"), call.with_source()];
    let reply = Box::pin(connection.run(Operation::Commands(&commands), None, deadline))
        .await?
        .nth(1);
    reply.unwrap_or_else(|| Err(reply::unexpected(&Value::Nil).into()))
}
