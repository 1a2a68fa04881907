//! Sends each operation to the right server: the only one, or a node of a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redis::{Cmd, Value};

use super::super::{BackendError, Claim, Renewed};
use super::cluster::Cluster;
use super::connection::{CommandError, Connection};
use super::hash_slot::slot;
use super::key_names::KeyNames;
use super::replication::{ReplicaConfirmation, ReplicatedServer};
use super::scripts::{COMMAND, RENEW, RENEW_HOLDERS, ScriptCall, TokenArg, words};
use super::{millis, reply};
use crate::background::join::join_all;
use crate::background::runtime::Deadline;
use crate::options::LockMode;

pub(super) enum Topology {
    Single {
        node: ReplicatedServer,
        /// True if the server refuses a script with keys of several slots: then several servers are behind one address.
        is_sharded: Arc<AtomicBool>,
    },
    Cluster(Cluster),
}

impl Topology {
    pub(super) fn single(node: ReplicatedServer, is_sharded: Arc<AtomicBool>) -> Self {
        Self::Single { node, is_sharded }
    }

    /// Returns true if all keys of a script must be in one slot.
    pub(super) fn is_sharded(&self) -> bool {
        match self {
            Self::Single { is_sharded, .. } => is_sharded.load(Ordering::Relaxed),
            Self::Cluster(_) => true,
        }
    }

    pub(super) fn is_cluster(&self) -> bool {
        matches!(self, Self::Cluster(_))
    }

    /// A connection to the server that has `key`. In a cluster, the slot may move at any time.
    pub(super) async fn connection(&self, key: &str, deadline: &Deadline) -> Result<Connection, BackendError> {
        Ok(match self {
            Self::Single { node, .. } => node.connection(deadline).await?,
            Self::Cluster(cluster) => Box::pin(cluster.connection(slot(key), deadline)).await?,
        })
    }

    /// Closes the connections on the callers' runtimes.
    pub(super) fn close(&self) {
        if let Self::Single { node, .. } = self {
            node.connections.close();
        }
    }

    /// Runs a script on the server that has `key`. All keys of the script must be in its slot.
    pub(super) async fn run(
        &self,
        key: &str,
        call: &ScriptCall,
        confirmation: Option<&ReplicaConfirmation>,
        deadline: &Deadline,
    ) -> Result<Value, BackendError> {
        Ok(self.send(key, call, confirmation, deadline).await?)
    }

    /// Runs a command whose first argument is its only key, in the slot of `key`. It follows the redirects of a cluster.
    pub(super) async fn run_command(
        &self,
        key: &str,
        command: &Cmd,
        deadline: &Deadline,
    ) -> Result<Value, BackendError> {
        if !self.is_cluster() {
            return Ok(self
                .connection(key, deadline)
                .await?
                .run_command(command, deadline)
                .await?);
        }
        let mut words = words(command);
        let (name, own_key) = (words.next(), words.next());
        let script = COMMAND.keys(1).arg((own_key, name)).args(words);
        Box::pin(self.run(key, &script, None, deadline)).await
    }

    async fn send(
        &self,
        key: &str,
        call: &ScriptCall,
        confirmation: Option<&ReplicaConfirmation>,
        deadline: &Deadline,
    ) -> Result<Value, CommandError> {
        match self {
            Self::Single { node, .. } => node.run_script(call, false, confirmation, deadline).await,
            Self::Cluster(cluster) => Box::pin(cluster.run_script(slot(key), call, confirmation, deadline)).await,
        }
    }

    /// Like [`run`](Self::run). `None`: the script's keys are on several nodes, and nothing was done.
    pub(super) async fn run_unsplit(
        &self,
        key: &str,
        call: &ScriptCall,
        confirmation: Option<&ReplicaConfirmation>,
        deadline: &Deadline,
    ) -> Result<Option<Value>, BackendError> {
        unsplit(self.send(key, call, confirmation, deadline).await)
    }

    /// Renews all claims of one server with one script, or all of one slot if the topology is sharded.
    pub(super) async fn renew(
        &self,
        claims: &[(&Claim, Duration)],
        deadline: &Deadline,
    ) -> Vec<Result<Renewed, BackendError>> {
        let is_sharded = self.is_sharded();
        let is_shared = |claim: &Claim| claim.value.mode != LockMode::Exclusive;
        if !is_sharded && !claims.iter().any(|(claim, _)| is_shared(claim)) {
            return self.renew_batch(claims, deadline).await;
        }
        // One request for each slot, and for each of the two scripts.
        let mut slots: BTreeMap<(u16, bool), Vec<usize>> = BTreeMap::new();
        for (index, (claim, _)) in claims.iter().enumerate() {
            let slot = if is_sharded { slot(claim.name()) } else { 0 };
            slots.entry((slot, is_shared(claim))).or_default().push(index);
        }
        let renewed = join_all(slots.values().map(|indices| async move {
            let batch: Vec<(&Claim, Duration)> = indices.iter().map(|&index| claims[index]).collect();
            self.renew_batch(&batch, deadline).await
        }));
        let indices = slots.values().flatten().copied();
        let mut replies: Vec<_> = indices.zip(renewed.await.into_iter().flatten()).collect();
        replies.sort_unstable_by_key(|(index, _)| *index);
        replies.into_iter().map(|(_, reply)| reply).collect()
    }

    async fn renew_batch(
        &self,
        claims: &[(&Claim, Duration)],
        deadline: &Deadline,
    ) -> Vec<Result<Renewed, BackendError>> {
        let Some((first, _)) = claims.first() else {
            return Vec::new();
        };
        let reply = self
            .run_unsplit(first.name(), &renewal_script(claims), None, deadline)
            .await;
        if let Some(reply) = reply.transpose() {
            return reply::renewed(reply, claims.len());
        }
        // The keys are in several slots, or some keys of a slot that is moving are on another node already. One script for
        // each key finds all of them.
        let one_by_one = claims.iter().map(|lease @ (claim, ttl)| async move {
            if claim.value.mode != LockMode::Exclusive {
                return vec![self.renew_in_steps(claim, *ttl, deadline).await];
            }
            let call = renewal_script(std::slice::from_ref(lease));
            reply::renewed(self.run(claim.name(), &call, None, deadline).await, 1)
        });
        join_all(one_by_one).await.into_iter().flatten().collect()
    }
}

/// `None`: the keys of the script are on several nodes, and nothing was done.
pub(super) fn unsplit(reply: Result<Value, CommandError>) -> Result<Option<Value>, BackendError> {
    match reply {
        Ok(reply) => Ok(Some(reply)),
        Err(CommandError::SeveralSlots(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn renewal_script(claims: &[(&Claim, Duration)]) -> ScriptCall {
    if claims.iter().any(|(claim, _)| claim.value.mode != LockMode::Exclusive) {
        let keys = claims
            .iter()
            .fold(RENEW_HOLDERS.keys(2 * claims.len()), |call, (claim, _)| {
                let names = KeyNames::new(claim.key().namespace());
                call.arg((claim.name(), names.holders(claim.name())))
            });
        return keys
            .args(claims.iter().map(|(claim, _)| TokenArg(&claim.value)))
            .args(claims.iter().map(|(_, ttl)| millis(*ttl)));
    }
    let names = || claims.iter().map(|(claim, _)| claim.name());
    let values = || claims.iter().map(|(claim, _)| TokenArg(&claim.value));
    let mut ttls = claims.iter().map(|(_, ttl)| *ttl);
    let first = ttls.next();
    // One ttl is enough if all are equal, which is common.
    let lengths = if ttls.all(|ttl| Some(ttl) == first) {
        1
    } else {
        claims.len()
    };
    RENEW
        .keys(claims.len())
        .args(names())
        .args(values())
        .args(claims.iter().take(lengths).map(|(_, ttl)| millis(*ttl)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Key;
    use crate::backend;

    fn claim(name: &str, owner: &str) -> Claim {
        let value = backend::OwnerToken::for_test(7, owner);
        Claim {
            keys: Key::from(name).into(),
            value,
            is_contended: false,
        }
    }

    /// The keys and arguments of the renewal script.
    fn sent(claims: &[(&Claim, Duration)]) -> Vec<String> {
        let call = renewal_script(claims);
        let args = call.by_hash().args_iter().skip(2).map(|arg| match arg {
            redis::Arg::Simple(arg) => String::from_utf8_lossy(arg).into_owned(),
            _ => panic!("only simple arguments"),
        });
        args.collect()
    }

    #[test]
    fn a_renewal_sends_the_keys_then_the_values_then_the_ttls_or_one_for_all() {
        let (one, other) = (claim("a", "host 1"), claim("b", ""));
        let (short, long) = (Duration::from_millis(100), Duration::from_secs(5));
        let (value, bare) = (one.value.text(), other.value.text());
        assert_eq!(
            sent(&[(&one, short), (&other, long)]),
            ["2", "a", "b", &value, &bare, "100", "5000"]
        );
        assert_eq!(
            sent(&[(&one, long), (&other, long)]),
            ["2", "a", "b", &value, &bare, "5000"]
        );
        assert_eq!(sent(&[(&one, long)]), ["1", "a", &value, "5000"]);
    }
}
