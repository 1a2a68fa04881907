//! Locks on a majority of independent servers: the Redlock algorithm (Redis documentation, "Distributed locks with
//! Redis").
//!
//! A request goes to all servers at the same time, each with a short timeout. The caller gets the result as soon as a
//! majority decides it; the other replies are handled in the background. If a request may still arrive at a server
//! after the release, the lock is released there again.
//!
//! # Fences
//!
//! Each server has a fence counter. A claim proposes a fence with its request for votes: the servers' time, as far as
//! the manager knows it (`fence_proposer.rs`). A server that grants the lock compares the proposal with its counter.
//! If the counter is smaller, the server sets it to the proposal, and the vote *counts*. Otherwise the reply contains
//! the counter.
//!
//! *One request* is enough if the votes of a majority count: then the proposal is the fence. Otherwise the claim
//! chooses a fence above all counters of the replies, and sends a *second request* (`raise_fence`). Each server raises
//! its counter to that fence if the claim still holds the lock there. A majority must do so.
//!
//! Fences grow, for this reason. Let A hold the lock first, and B after it. A majority stored A's fence, and a majority
//! granted B the lock. At least one server did both. It granted A before B: if it had granted B first, B's lock would
//! have ended there before A's began, by its ttl or by B's release, and B would not have become the holder after that.
//! So there are these cases:
//!
//! - A sent one request: the common server stored A's fence in the same step in which it granted A, so before it
//!   granted B.
//! - A sent two requests: the common server stored A's fence while A held the lock there, so before it granted B. This
//!   is why the second request checks the holder: another server may have granted B already.
//! - B sent one request: the common server is one whose vote for B counts. So B's proposal was above its counter, and
//!   that was not below A's fence.
//! - B sent two requests: the common server replied with its counter, which was not below A's fence, or its vote
//!   counted. B's fence is above both.
//!
//! This needs one condition: while B is being granted, B's lock ends on the common server only by its ttl, and not
//! because the server's clock jumps or somebody deletes the key. The condition must hold for a tenth of the ttl (50 ms
//! to 1 s). After that time B sends the second request, which finds out whether a majority still has its lock. If a
//! server restarts without its data in that time, it does not vote for A before the longest ttl is over
//! (`redis/redlock/restart_guard.rs`).
//!
//! A server that lost its counter gets it from the other servers before it votes again. If too few of them reply, or
//! the counter was deleted, the server's time plus 10 ms replaces it. Proposals that are further ahead do not count, so
//! this value is above all proposals that counted (`redis/lua/acquire_vote.lua`).

mod acquire;
mod admin;
mod fan_out;
mod fence_proposer;
mod member;
mod pending_claim;
mod quorum;
mod release;
mod renew;
mod restart_guard;
mod servers;
mod subscription;

use std::sync::Arc;
use std::time::Duration;

use ::url::Url;
use tokio::sync::watch;

use self::fence_proposer::FenceProposals;
use self::restart_guard::RestartGuard;
use self::servers::QuorumServers;
use self::subscription::QuorumSubscription;
use crate::backend::redis::RedisBackend;
use crate::backend::redis::client::endpoint::Endpoint;
use crate::backend::redis::client::url::endpoint;
use crate::backend::release_retries::ReleaseRetries;
use crate::backend::settings::BackendSettings;
use crate::backend::{
    AcquireRequest, Acquired, AfterRelease, AnyOf, Applied, Backend, BackendError, BackendErrorKind, BackendFuture,
    BackendResult, BoxFuture, Capabilities, Claim, Released, Renewed, SubscribeTo, Subscription, invalid,
};
use crate::background::clock::Clock;
use crate::background::join::join_all;
use crate::background::runtime::RuntimeRef;
use crate::error::LockError;

pub(crate) struct RedlockBackend(Arc<QuorumServers>);

impl RedlockBackend {
    /// Creates the backend. Does not connect yet.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidUrl`] with the part that is wrong, [`LockError::InvalidOption`].
    pub(crate) fn new(urls: &[Url], settings: &BackendSettings) -> Result<Self, LockError> {
        if settings.min_replicas > 0 {
            return Err(LockError::invalid_option(
                None,
                "min_replicas",
                "independent servers (redlock) confirm a lease by majority, so their replicas do not matter; leave it out",
            ));
        }
        let endpoints = urls
            .iter()
            .map(|url| endpoint(url, settings))
            .collect::<Result<Vec<_>, _>>()?;
        if endpoints.len() < 2 {
            return Err(invalid(
                "host",
                "a majority needs several independent servers; name three or five, or use `redis://` for one",
            ));
        }
        let mut addresses: Vec<String> = endpoints.iter().map(Endpoint::address).collect();
        addresses.sort();
        if let Some(pair) = addresses.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(invalid(
                "host and port",
                format!("{} is named twice, and would have two votes", pair[0]),
            ));
        }
        let data_loss_epoch = Arc::new(watch::Sender::new(0));
        let restart_guard = RestartGuard::new(endpoints, settings);
        let background = RuntimeRef::default();
        let member = |locator| RedisBackend::at(locator, Arc::clone(&data_loss_epoch), background.clone(), settings);
        let members = restart_guard.locators().map(member).collect();
        // In production, the clock of the caller's runtime may be paused by a test. A simulation has no other clock.
        let clock = if settings.network.is_some() {
            Clock::Paused
        } else {
            Clock::Real
        };
        Ok(Self(Arc::new(QuorumServers {
            restart_guard,
            members,
            data_loss_epoch,
            claims: Default::default(),
            releases: ReleaseRetries::new(background.clone()),
            proposals: FenceProposals::new(clock),
            background,
        })))
    }
}

impl Backend for RedlockBackend {
    /// Redlock servers can neither count holders together, nor agree on a result or on an order of jobs.
    fn capabilities(self: Arc<Self>, _namespace: &str) -> Capabilities {
        Capabilities {
            releases: self.0.releases.clone(),
            admin: Some(self),
            ..Capabilities::default()
        }
    }

    fn check(&self, timeout: Duration) -> BoxFuture<'_, Result<(), LockError>> {
        Box::pin(async move {
            let count = self.0.members.len();
            if count.is_multiple_of(2) {
                tracing::warn!(
                    servers = count,
                    "an even number of independent servers survives no more failures than one server fewer"
                );
            }
            let replies = join_all(self.0.members.iter().map(|member| member.check(timeout))).await;
            let usable = replies.iter().filter(|reply| reply.is_ok()).count();
            let mut reasons = Vec::new();
            for error in replies.into_iter().filter_map(Result::err) {
                match error {
                    LockError::Unavailable { reason, .. } => reasons.push(reason),
                    // An error in the settings, which no majority corrects.
                    error => return Err(error),
                }
            }
            if usable + self.0.restart_guard.suspended_count() >= self.0.quorum() {
                for reason in reasons {
                    tracing::warn!(reason, "one of the independent servers cannot be used at present");
                }
                return Ok(());
            }
            Err(LockError::unavailable(format!(
                "{usable} of {count} independent servers can be used, but a majority is needed: {}",
                reasons.join("; ")
            )))
        })
    }

    fn acquire<'a>(
        &'a self,
        claim: &'a Claim,
        request: &'a AcquireRequest,
        timeout: Duration,
    ) -> BackendFuture<'a, Acquired> {
        Box::pin(self.0.acquire(claim, request.ttl, timeout))
    }

    fn renew<'a>(
        &'a self,
        claims: &'a [(&'a Claim, Duration)],
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<BackendResult<Renewed>>> {
        Box::pin(async move {
            let renewed = self.0.renew(claims, timeout).await;
            renewed.unwrap_or_else(|failure| vec![Err(failure)])
        })
    }

    fn release<'a>(&'a self, claim: &'a Claim, after: AfterRelease, ttl: Duration) -> BackendFuture<'a, Released> {
        Box::pin(self.0.release(claim, after, ttl))
    }

    fn close(&self) {
        for member in &self.0.members {
            member.close();
        }
    }

    fn data_loss_epoch(&self) -> Option<watch::Receiver<u64>> {
        Some(self.0.data_loss_epoch.subscribe())
    }

    fn subscribe(&self, to: SubscribeTo<'_>) -> Box<dyn Subscription> {
        if let SubscribeTo::Grant(claim) = to
            && claim.keys.are_several()
        {
            return AnyOf::each_lock(claim, |part| self.subscribe(SubscribeTo::Grant(part)));
        }
        let subscriptions = self.0.members.iter().map(|member| member.subscribe_release(to.name()));
        Box::new(QuorumSubscription::new(subscriptions.collect(), self.0.quorum()))
    }
}

/// The failure of an operation for which too few servers replied.
fn no_majority(failures: Vec<BackendError>, doing: &str) -> BackendError {
    let reasons: Vec<String> = failures.iter().map(|failure| failure.reason.clone()).collect();
    let kind = match failures
        .iter()
        .map(|failure| failure.kind)
        .reduce(|one, other| if one == other { one } else { BackendErrorKind::Transient })
    {
        Some(kind) => kind,
        None => BackendErrorKind::Transient,
    };
    // Otherwise a server may have granted the lock. The backend releases it there.
    let applied = if failures.iter().all(|failure| failure.applied == Applied::No) && !failures.is_empty() {
        Applied::No
    } else {
        Applied::Unknown
    };
    BackendError {
        kind,
        applied,
        reason: format!("no majority of the independent servers {doing}: {}", reasons.join("; ")),
        source: failures.into_iter().find_map(|failure| failure.source),
    }
}
