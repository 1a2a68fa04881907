//! Decides how long to wait for the last servers, once a majority has replied without a decision.

use std::time::Duration;

use super::servers::QuorumServers;
use crate::background::clock::BootInstant;
use crate::background::runtime::{BackgroundRuntime, Elapsed};

/// The wait for a server whose last request has failed. It is short, because a claim's votes block
/// its competitors meanwhile.
const FAILED_TIMEOUT: Duration = Duration::from_millis(50);
/// The wait for any other server. The replies so far say nothing about how far away it is.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(1);

/// The servers that have not replied to a request.
pub(super) struct Stragglers<'a> {
    servers: &'a QuorumServers,
    background: &'a BackgroundRuntime,
    indices: Vec<usize>,
    healthy_timeout: Duration,
    /// When a majority had replied.
    since: Option<BootInstant>,
}

impl<'a> Stragglers<'a> {
    pub(super) fn new(servers: &'a QuorumServers, background: &'a BackgroundRuntime, ttl: Duration) -> Self {
        Self {
            servers,
            background,
            indices: (0..servers.members.len()).collect(),
            // A slower server could not renew the lease.
            healthy_timeout: HEALTHY_TIMEOUT.min(ttl / 2),
            since: None,
        }
    }

    /// Waits for `reply`, which is the next reply with its server's index, or `None` after the
    /// last.
    pub(super) async fn next<T>(
        &mut self,
        reply: impl Future<Output = Option<(usize, T)>>,
    ) -> Result<Option<(usize, T)>, Elapsed> {
        let reply = if self.servers.members.len() - self.indices.len() < self.servers.quorum() {
            reply.await
        } else {
            let since = *self.since.get_or_insert(self.background.clock.now());
            self.background.timeout_at(since.plus(self.timeout()), reply).await?
        };
        Ok(reply.inspect(|(server, _)| self.indices.retain(|index| index != server)))
    }

    fn timeout(&self) -> Duration {
        let has_failed = |index: &usize| self.servers.health[*index].has_failed();
        if self.indices.iter().all(has_failed) {
            FAILED_TIMEOUT
        } else {
            self.background.latency.at_least(self.healthy_timeout)
        }
    }
}
