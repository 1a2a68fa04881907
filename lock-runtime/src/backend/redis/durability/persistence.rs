//! Refuses jobs and `once` on a Redis that has neither AOF nor a replica.

use std::sync::atomic::Ordering;

use redis::cmd;

use super::{Durability, is_volatile_master};
use crate::backend::redis::client::error::is_forbidden;
use crate::backend::redis::client::replication::ReplicatedServer;
use crate::backend::redis::client::reply::{text, unexpected};
use crate::backend::redis::client::server_info::ServerInfo;
use crate::backend::redis::client::topology::Topology;
use crate::backend::{Applied, BackendError, BackendResult, Cause};
use crate::background::join_all::join_all;
use crate::background::runtime::Deadline;

impl Durability {
    /// Fails if a crash of a master would lose jobs and cached results.
    pub(crate) async fn require_persistence(&self, topology: &Topology, deadline: &Deadline) -> BackendResult<()> {
        if self.has_passed_persistence() {
            return Ok(());
        }
        let checked = Box::pin(self.check_masters(topology, deadline)).await;
        checked.map_err(|mut failure| {
            // The caller has sent nothing that it would have to undo.
            if failure.applied == Applied::Unknown {
                failure.applied = Applied::No;
            }
            failure
        })
    }

    async fn check_masters(&self, topology: &Topology, deadline: &Deadline) -> BackendResult<()> {
        let masters = topology.masters(deadline).await?;
        let replies = join_all(masters.iter().map(|master| self.check_master(master, deadline))).await;
        let has_passed_one = replies.iter().any(Result::is_ok);
        for reply in replies {
            match reply {
                // A cluster node that is down must not stop the calls of the others.
                Err(failure) if has_passed_one && failure.cause != Some(Cause::Durability) => {}
                reply => reply?,
            }
        }
        self.has_passed_persistence.store(true, Ordering::Relaxed);
        self.record_masters_checked();
        Ok(())
    }

    async fn check_master(&self, master: &ReplicatedServer, deadline: &Deadline) -> BackendResult<()> {
        let connection = master.connections.get(deadline).await?;
        if !self.has_seen_volatile.load(Ordering::Relaxed) {
            return Ok(());
        }
        let reply = connection.run_command(&cmd("INFO"), deadline).await;
        let info = match reply.map_err(BackendError::from) {
            Ok(reply) => text(&reply).map(ServerInfo).ok_or_else(|| unexpected(&reply))?,
            Err(failure) if is_forbidden(&failure) => return Ok(()),
            Err(failure) => return Err(failure),
        };
        if !is_volatile_master(&info) {
            return Ok(());
        }
        let endpoint = master.connections.endpoint(deadline).await?;
        // With `--appendonly yes`, Redis starts empty unless it has finished writing that file.
        Err(BackendError::not_durable(format!(
            "without AOF or a replica, a crash of Redis loses jobs and `once` results; run `{} CONFIG SET appendonly \
             yes`, wait until `INFO persistence` shows `aof_rewrite_in_progress:0` and `aof_rewrite_scheduled:0`, and \
             from then on start it with `--appendonly yes`",
            endpoint.redis_cli()
        )))
    }
}
