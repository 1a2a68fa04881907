//! One server and its replicas.
//!
//! A failover loses what the promoted replica lacks. So the caller of a write that must survive
//! awaits its [`confirmation`]. That takes no further round trip, because a WAIT follows the write
//! at once ([`waits`]). Unless `min_replicas` is set, [`detection`] decides whether there is a
//! replica to wait for.

pub(crate) mod confirmation;
mod detection;
mod report;
pub(super) mod waits;

use std::sync::Arc;

use redis::Value;
use tokio::sync::watch;

use super::connection::{CommandError, Connection};
use super::connection_pool::Connections;
use super::endpoint::ServerLocator;
use super::script::{Purpose, ScriptCall};
use crate::backend::Away;
use crate::backend::net::resolver::Resolver;
use crate::background::runtime::{BackgroundRuntime, Deadline, RuntimeRef};

/// A server and its replicas. Connects on the first request.
#[derive(Clone)]
pub(crate) struct ReplicatedServer {
    pub(crate) connections: Connections,
    /// A second connection, which is opened only if the first would delay renewals: by a WAIT for
    /// replicas, which blocks it, or because transfers fill the link.
    renewals: Connections,
    /// Opened by the first large transfer, which would delay all requests behind it.
    transfers: Connections,
}

impl ReplicatedServer {
    pub(crate) fn new(
        locator: Arc<dyn ServerLocator>,
        min_replicas: Option<usize>,
        resolver: &Resolver,
        data_loss_epoch: &Arc<watch::Sender<u64>>,
        background: &RuntimeRef,
    ) -> Self {
        let connections = |min_replicas| {
            Connections::new(
                Arc::clone(&locator),
                min_replicas,
                resolver.clone(),
                Arc::clone(data_loss_epoch),
                background.clone(),
            )
        };
        Self {
            connections: connections(min_replicas),
            renewals: connections(Some(0)),
            transfers: connections(min_replicas),
        }
    }

    pub(crate) async fn connection(&self, deadline: &Deadline) -> Result<Connection, CommandError> {
        let connection = self.connections.get(deadline).await;
        let connection = connection.map_err(CommandError::Unavailable)?;
        self.prepare_renewals(&connection, deadline.runtime());
        Ok(connection)
    }

    /// Returns `None` if the server refuses that connection.
    async fn transfer_connection(&self, deadline: &Deadline) -> Result<Option<Connection>, CommandError> {
        match self.transfers.get(deadline).await {
            Ok(connection) => Ok(Some(connection)),
            Err(failure) if failure.away == Away::Silent => Err(CommandError::Unavailable(failure)),
            Err(_) => Ok(None),
        }
    }

    /// Call this before an acquire on `connection`.
    pub(crate) fn prepare_renewals(&self, connection: &Connection, runtime: &BackgroundRuntime) {
        if connection.needs_replicas() || connection.is_congested(runtime) {
            self.renewals.open_in_background(runtime);
        }
    }

    /// Runs a script. If its confirmation fails, the caller must undo the script's writes.
    ///
    /// Set `with_asking` after an ASK redirect: a cluster node serves a slot that is still
    /// migrating to it only if ASKING is sent first.
    pub(crate) async fn run_script(
        &self,
        call: &ScriptCall,
        with_asking: bool,
        deadline: &Deadline,
    ) -> Result<Value, CommandError> {
        // A full server may refuse a further connection, so the first one is the fallback. A
        // renewal does not even wait for its own to open.
        let own = match call.purpose {
            Purpose::Renewal => self.renewals.current(),
            Purpose::LargeTransfer => Box::pin(self.transfer_connection(deadline)).await?,
            Purpose::Acquire | Purpose::Other => None,
        };
        let connection = match own {
            Some(connection) => connection,
            None => self.connection(deadline).await?,
        };
        let _permit = match call.purpose {
            Purpose::Acquire => Some(connection.admit(deadline).await?),
            Purpose::Renewal | Purpose::LargeTransfer | Purpose::Other => None,
        };
        if with_asking {
            Box::pin(connection.run_script_with_asking(call, deadline)).await
        } else {
            connection.run_script(call, deadline).await
        }
    }
}
