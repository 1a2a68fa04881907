//! Renews leases on a majority, and restores them on servers that lost them.

use std::sync::Arc;
use std::time::Duration;

use super::acquire::request_vote;
use super::fan_out::FanOut;
use super::no_majority;
use super::quorum::RenewalCount;
use super::server_requests::vote_script;
use super::servers::QuorumServers;
use crate::backend::{Backend, BackendResult, Claim, REPLY_TIMEOUT, Renewed};

impl QuorumServers {
    /// Renews the claims on all servers. Returns as soon as enough servers have replied to decide
    /// the result of every claim.
    pub(super) async fn renew(
        &self,
        claims: &[(&Claim, Duration)],
        timeout: Duration,
    ) -> BackendResult<Vec<BackendResult<Renewed>>> {
        let owned: Arc<Vec<(Claim, Duration)>> =
            Arc::new(claims.iter().map(|(claim, ttl)| ((*claim).clone(), *ttl)).collect());
        let mut renewals = FanOut::new(self, &self.background()?, |server| {
            let (member, owned) = (self.members[server].clone(), Arc::clone(&owned));
            async move {
                let claims: Vec<_> = owned.iter().map(|(claim, ttl)| (claim, *ttl)).collect();
                (server, member.renew(&claims, timeout).await)
            }
        });
        let new = || RenewalCount::new(self.members.len(), self.quorum());
        let mut counts: Vec<RenewalCount> = claims.iter().map(|_| new()).collect();
        while counts.iter().any(|count| count.result().is_none())
            && let Some((server, replies)) = renewals.next().await
        {
            for (count, reply) in counts.iter_mut().zip(replies) {
                count.add(server, reply);
            }
        }
        let results = counts.into_iter().zip(claims).map(|(count, (claim, ttl))| {
            let result = count.result();
            if result == Some(Renewed::Extended) {
                self.restore_lost(claim, *ttl, &count.missing_on);
            }
            result.ok_or_else(|| no_majority(count.failures, "extended the lease"))
        });
        Ok(results.collect())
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
