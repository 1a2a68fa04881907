//! Renews leases on a majority, and restores them on servers that lost them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};

use super::acquire::request_vote;
use super::fan_out::FanOut;
use super::no_majority;
use super::quorum::RenewalCount;
use super::server_requests::vote_script;
use super::servers::QuorumServers;
use crate::backend::{Backend, BackendResult, Claim, REPLY_TIMEOUT, Renewals, Renewed};

impl QuorumServers {
    /// Renews the claims on all servers. Yields a claim's result as soon as enough servers have
    /// replied to decide it.
    pub(super) fn renew<'a>(
        &'a self,
        claims: &'a [(&'a Claim, Duration)],
        timeout: Duration,
    ) -> BackendResult<Renewals<'a>> {
        let owned: Arc<Vec<(Claim, Duration)>> =
            Arc::new(claims.iter().map(|(claim, ttl)| ((*claim).clone(), *ttl)).collect());
        let servers = FanOut::new(self, &self.background()?, |server| {
            let (member, owned) = (self.members[server].clone(), Arc::clone(&owned));
            let health = Arc::clone(&self.health[server]);
            async move {
                let claims: Vec<_> = owned.iter().map(|(claim, ttl)| (claim, *ttl)).collect();
                let replies: Vec<_> = member.renew(&claims, timeout).collect().await;
                replies.iter().take(1).for_each(|(_, reply)| health.record(reply));
                (server, replies)
            }
        });
        let new = |index| (index, RenewalCount::new(self.members.len(), self.quorum()));
        let undecided: BTreeMap<_, _> = (0..claims.len()).map(new).collect();
        let decisions = stream::unfold((servers, undecided), move |(mut servers, mut undecided)| async move {
            undecided.first_key_value()?;
            let decided = match servers.next().await {
                Some((server, replies)) => {
                    for (index, reply) in replies {
                        undecided.entry(index).and_modify(|count| count.add(server, reply));
                    }
                    let (decided, rest) = undecided.into_iter().partition(|(_, count)| count.result().is_some());
                    undecided = rest;
                    decided
                }
                None => std::mem::take(&mut undecided),
            };
            Some((stream::iter(decided), (servers, undecided)))
        });
        Ok(Box::pin(decisions.flatten().map(move |(index, count)| {
            let ((claim, ttl), result) = (claims[index], count.result());
            if result == Some(Renewed::Extended) {
                self.restore_lost(claim, ttl, &count.missing_on);
            }
            (
                index,
                result.ok_or_else(|| no_majority(count.failures, "extended the lease")),
            )
        })))
    }

    /// Acquires the lock again on `members`, the servers whose renewal reply said that it is
    /// missing. Without this, the lease would lose its majority as more servers lose their data
    /// (redsync#149).
    fn restore_lost(&self, claim: &Claim, ttl: Duration, members: &[usize]) {
        // The claim needs no new fencing token. Proposing 0 takes the lock without using one up.
        let request = Arc::new(vote_script(claim, ttl, 0));
        for &server in members {
            if let (Some(pending_claim), Ok(background)) = (self.pending_claim(claim), self.background()) {
                let (member, request) = (self.members[server].clone(), Arc::clone(&request));
                let timeout = ttl.min(REPLY_TIMEOUT);
                // Ignore the result: the next renewal shows whether the lock was restored.
                background.spawn(request_vote(pending_claim, server, member, request, timeout));
            }
        }
    }
}
