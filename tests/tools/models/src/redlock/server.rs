//! One server, and its messages with each claim.

use super::{MAX_CLAIMS, Phase, Redlock, Safeguard};
use crate::{NOW, SKEW};

/// A server's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Server {
    /// The lock's key.
    pub key: Option<Key>,
    /// The fencing counter.
    pub counter: u8,
    /// The time of the server's restart, until it is allowed to vote again.
    pub restarted: Option<u8>,
    /// Whether the server has ever lost its data.
    pub is_new: bool,
    /// The messages exchanged with each claim.
    pub links: [Link; MAX_CLAIMS],
}

/// The lock's key on one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The claim that owns the key.
    pub owner: usize,
    /// When its ttl was set.
    pub armed: u8,
}

/// The messages between one claim and one server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Link {
    /// Whether an acquire is in flight, even if the claim has given up on it.
    pub acquire: bool,
    /// The vote that the claim has received.
    pub vote: Option<Vote>,
    /// Whether the server confirmed the claim's fencing token while the claim held the key.
    pub raised: bool,
    /// Whether the server has extended the key in the current renewal round.
    pub extended: bool,
    /// Whether a release is in flight.
    pub release: bool,
}

/// What a server reports together with a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Vote {
    /// The server accepted the proposed token, and raised its counter to it.
    Counted,
    /// The server rejected the proposed token, because its counter is already at this value.
    Ahead(u8),
}

impl Server {
    pub(super) fn new(counter: u8) -> Self {
        Self {
            key: None,
            counter,
            restarted: None,
            is_new: false,
            links: [Link::default(); MAX_CLAIMS],
        }
    }

    /// Whether this claim owns the key.
    pub fn is_held_by(&self, claim: usize) -> bool {
        self.key.is_some_and(|key| key.owner == claim)
    }

    /// `acquire_vote.lua`. Returns `None` if another claim holds the lock.
    pub(super) fn acquire(&mut self, claim: usize, proposal: u8, rules: &Redlock) -> Option<Vote> {
        if self.key.is_some_and(|key| key.owner != claim) {
            return None;
        }
        self.key = Some(Key {
            owner: claim,
            armed: NOW,
        });
        if self.counter >= proposal && rules.has(Safeguard::VoteCompares) {
            return Some(Vote::Ahead(self.counter));
        }
        if rules.has(Safeguard::VoteCounts) {
            self.counter = self.counter.max(proposal);
        }
        Some(Vote::Counted)
    }

    /// Models `raise_fence_counter.lua`. Returns whether the server confirms the token.
    pub(super) fn raise(&mut self, claim: usize, fence: u8, rules: &Redlock) -> bool {
        let counts = self.is_held_by(claim) || !rules.has(Safeguard::RaiseCompares);
        if counts {
            self.counter = self.counter.max(fence);
        }
        counts
    }

    /// Models `renew.lua`. Returns whether the key was extended.
    pub(super) fn extend(&mut self, claim: usize) -> bool {
        match &mut self.key {
            Some(key) if key.owner == claim => {
                key.armed = NOW;
                true
            }
            _ => false,
        }
    }

    /// Whether a server with a fast clock could expire the key now.
    pub(super) fn may_expire(&self, ttl: u8) -> bool {
        self.key.is_some_and(|key| NOW + SKEW >= key.armed + ttl)
    }

    /// Advances the time, and expires the key if even the slowest clock would.
    pub(super) fn tick(&mut self, ttl: u8) {
        let armed = self.key.as_mut().map(|key| &mut key.armed);
        for time in armed.into_iter().chain(self.restarted.as_mut()) {
            *time = time.saturating_sub(1);
        }
        if self.key.is_some_and(|key| NOW >= key.armed + ttl) {
            self.key = None;
        }
    }

    /// Restarts the server without its data.
    pub(super) fn restart(&mut self) {
        (self.key, self.counter) = (None, 0);
        (self.restarted, self.is_new) = (Some(NOW), true);
    }
}

impl Link {
    /// Clears the fields that the claim no longer reads.
    pub(super) fn settle(&mut self, phase: Phase) {
        if !matches!(phase, Phase::Acquiring { .. }) {
            self.vote = None;
        }
        self.raised &= matches!(phase, Phase::Raising { .. });
        self.extended &= matches!(phase, Phase::Held { round: Some(_), .. });
    }
}
