//! The requests to one of several independent servers (redlock).

use std::time::Duration;

use redis::cmd;

use super::super::{AfterRelease, BackendError, Claim, Released};
use super::connection::{CommandError, Connection};
use super::key_names::KeyNames;
use super::release::release_script;
use super::reply::{self, Vote};
use super::scripts::{ACQUIRE_VOTE, RAISE_FENCE, ScriptCall};
use super::{RedisBackend, millis};
use crate::fence::Fence;

/// The waiters that a release notifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::backend) enum Wake {
    Waiters,
    /// The claim never held the lock. A notification would only cause useless attempts.
    Nobody,
}

/// A request that is created once and sent to all servers.
pub(in crate::backend) struct QuorumRequest(ScriptCall);

impl QuorumRequest {
    /// Asks for a vote. `proposal` is the fence that the claim proposes.
    pub(in crate::backend) fn vote(claim: &Claim, ttl: Duration, proposal: u64) -> Self {
        let names = KeyNames::new(claim.key().namespace());
        let keys = (claim.name(), names.fence_counter(), names.longest_ttl());
        Self(
            ACQUIRE_VOTE
                .keys(3)
                .arg(keys)
                .arg((claim.value.text(), millis(ttl), proposal)),
        )
    }

    /// Raises the fence counter to the claim's fence, if the claim holds the lock there.
    pub(in crate::backend) fn raise_fence(claim: &Claim, fence: Fence) -> Self {
        let counter = KeyNames::new(claim.key().namespace()).fence_counter();
        let options = (fence.get(), claim.value.text());
        Self(RAISE_FENCE.keys(2).arg((counter, claim.name())).arg(options))
    }

    /// Releases the lock.
    pub(in crate::backend) fn release(claim: &Claim, leave: AfterRelease, wake: Wake) -> Self {
        let (names, value) = (KeyNames::new(claim.key().namespace()), claim.value.text());
        Self(release_script(names, claim.name(), value.as_bytes(), leave, wake))
    }
}

impl RedisBackend {
    /// Asks this server for its vote. The server also records the longest ttl. `may_send` gets the connection
    /// right before a request is sent, and can prevent that.
    pub(in crate::backend) async fn vote(
        &self,
        request: &QuorumRequest,
        timeout: Duration,
        may_send: impl Fn(&Connection) -> bool + Send,
    ) -> Result<Vote, BackendError> {
        let (QuorumRequest(call), deadline) = (request, self.deadline(timeout)?);
        let connection = self.0.topology.connection("", &deadline).await?;
        let released = || BackendError::transient("the claim was released already");
        let may_send = || may_send(&connection).then_some(()).ok_or_else(released);
        may_send()?;
        let reply = match connection.run_command(call.by_hash(), &deadline).await {
            Err(CommandError::NoScript) => {
                // The claim may have been released meanwhile.
                may_send()?;
                connection.run_command(&call.with_source(), &deadline).await
            }
            reply => reply,
        };
        reply::vote(&reply?)
    }

    /// Raises the server's fence counter, so that its later fences are larger. Returns false if the claim does not hold
    /// the lock there.
    pub(in crate::backend) async fn raise_fence(
        &self,
        request: &QuorumRequest,
        timeout: Duration,
    ) -> Result<bool, BackendError> {
        let deadline = self.deadline(timeout)?;
        reply::fence_raised(&self.0.topology.run("", &request.0, None, &deadline).await?)
    }

    /// Records that a lock may stay taken for this long.
    pub(in crate::backend) async fn record_ttl(&self, ttl: Duration, timeout: Duration) -> Result<(), BackendError> {
        let call = RAISE_FENCE.keys(1).arg(self.names().longest_ttl()).arg(millis(ttl));
        let deadline = self.deadline(timeout)?;
        self.0.topology.run("", &call, None, &deadline).await.map(drop)
    }

    /// Returns how many managers have subscribed to the release of each of these locks. Empty if the server does not tell.
    pub(in crate::backend) async fn count_subscribers(&self, names: &[&str], timeout: Duration) -> Vec<usize> {
        let mut command = cmd("PUBSUB");
        command.arg("NUMSUB");
        for name in names {
            command.arg(self.names().free_channel(name));
        }
        let reply = match self.run_beside_lock("", &command, timeout).await {
            Ok(reply) => reply,
            Err(failure) => {
                tracing::debug!(reason = failure.reason, "the waiters of a lock are not known");
                return Vec::new();
            }
        };
        reply::subscriber_counts(reply)
    }

    /// Releases the lock. `behind`: the connection of an earlier request, after which the release must arrive.
    pub(in crate::backend) async fn release_vote(
        &self,
        request: &QuorumRequest,
        timeout: Duration,
        behind: Option<Connection>,
    ) -> Result<Released, BackendError> {
        let deadline = self.deadline(timeout)?;
        let connection = match behind {
            Some(connection) => connection,
            None => self.0.topology.connection("", &deadline).await?,
        };
        reply::released(&connection.run_script(&request.0, &deadline).await?)
    }
}
