//! The Redlock servers of one manager, and the claims on them.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::watch;
use uuid::Uuid;

use super::fence_proposer::FenceProposals;
use super::pending_claim::PendingClaim;
use super::restart_guard::RestartGuard;
use crate::backend::redis::RedisBackend;
use crate::backend::release_retries::ReleaseRetries;
use crate::backend::{BackendResult, Claim, runtime_ended};
use crate::background::runtime::{BackgroundRuntime, RuntimeRef};
use crate::key::Key;
use crate::mutex::Mutex;

pub(super) struct QuorumServers {
    pub(super) members: Vec<RedisBackend>,
    /// Decides which servers may vote.
    pub(super) restart_guard: Arc<RestartGuard>,
    /// Increases on each reconnection to any server, because that server may have lost data.
    pub(super) data_loss_epoch: Arc<watch::Sender<u64>>,
    pub(super) background: RuntimeRef,
    /// The claims that are being acquired or are held. The parts of a multi-key claim have the same
    /// owner token, but each has its own votes.
    pub(super) claims: Mutex<HashMap<(Uuid, Key), Arc<PendingClaim>>>,
    pub(super) releases: ReleaseRetries,
    pub(super) proposals: FenceProposals,
}

impl QuorumServers {
    /// Returns the number of servers that form a majority.
    pub(super) fn quorum(&self) -> usize {
        self.members.len() / 2 + 1
    }

    pub(super) fn background(&self) -> BackendResult<Arc<BackgroundRuntime>> {
        self.background.get().ok_or_else(runtime_ended)
    }

    /// Registers a claim that is being acquired, or returns its entry from an earlier attempt.
    pub(super) fn add_claim(&self, claim: &Claim) -> Arc<PendingClaim> {
        let new = || Arc::new(PendingClaim::new(self.members.len()));
        Arc::clone(self.claims.lock().entry(id(claim)).or_insert_with(new))
    }

    /// Returns `None` if the claim was released.
    pub(super) fn pending_claim(&self, claim: &Claim) -> Option<Arc<PendingClaim>> {
        self.claims.lock().get(&id(claim)).cloned()
    }

    pub(super) fn remove_claim(&self, claim: &Claim) -> Option<Arc<PendingClaim>> {
        self.claims.lock().remove(&id(claim))
    }
}

fn id(claim: &Claim) -> (Uuid, Key) {
    (claim.value.token, claim.key().clone())
}
