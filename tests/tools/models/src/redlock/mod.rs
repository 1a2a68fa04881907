//! Redlock on three servers, with fencing tokens.
//!
//! A request and its reply are one step, and the reply may be lost. Time passes before a request
//! arrives, and before the claim decides. Servers are interchangeable, so symmetric states are
//! merged.

mod actions;
mod claim;
pub mod properties;
mod server;

pub use actions::Action;
pub use claim::{Claim, Phase};
pub use server::{Key, Link, Server, Vote};

use stateright::{Model, Property};

use crate::NOW;

/// How many servers make a majority.
pub const QUORUM: usize = 2;

/// The maximum number of claims.
pub const MAX_CLAIMS: usize = 3;

/// A safeguard that a test can remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Safeguard {
    /// A server grants the lock and raises its counter to the proposed token atomically.
    VoteCounts,
    /// A server accepts a proposed token only if it is above the server's counter.
    VoteCompares,
    /// If too few servers accept the proposal, a higher fencing token is written to a majority
    /// before the hold starts (`raise_fence_counter.lua`).
    FenceWriteBack,
    /// The write-back counts only on servers where the claim still holds the lock. Another server
    /// may already have voted for the next holder, which would never see the token.
    RaiseCompares,
    /// A deadline counts from when the acquire was sent, not from when the votes arrived.
    DeadlineFromSend,
    /// The deadline allows for clock drift (`lease::state::deadline`).
    Drift,
    /// A server that has lost its data does not vote until all its earlier leases have expired.
    DelayedRestart,
    /// A restarted server catches up with the other servers' fencing counters before it votes.
    AdmissionRaises,
    /// A restarted server reads the counters of both other servers, because one alone may have
    /// missed the highest fencing token.
    AdmissionReadsMajority,
    /// A release deletes the key only if the claim owns it. Servers that refused the claim get the
    /// release too.
    ReleaseCompares,
    /// A renewal moves the deadline only if a majority has extended the key.
    RenewalMajority,
}

/// The model's configuration.
#[derive(Debug, Clone)]
pub struct Redlock {
    /// The number of claims. A third one starts only after another has ended.
    pub claims: usize,
    /// The ttl of a key, in ticks. It must not exceed [`NOW`].
    pub ttl: u8,
    /// Whether time passes. Turning it off leaves few enough states to check more claims.
    pub has_time: bool,
    /// Whether the servers' clocks may be fast. That matters for exclusion, but not for fencing
    /// tokens.
    pub has_skew: bool,
    /// Whether fencing tokens are modelled. Mutual exclusion does not depend on them.
    pub has_fences: bool,
    /// Whether the third vote may be lost after the server has granted.
    pub has_lost_votes: bool,
    /// The maximum number of renewals for each hold.
    pub renewals: u8,
    /// How often a server may restart without its data.
    pub restarts: u8,
    /// Whether a holder restores its key on servers that lack it.
    pub repopulates: bool,
    /// The servers' initial counters, which earlier holds may have left different.
    pub counters: [u8; 3],
    /// The safeguard that is removed.
    pub without: Option<Safeguard>,
}

/// One state of the whole system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct State {
    /// The servers. Their clocks differ from the clients' by at most [`SKEW`](crate::SKEW) over a
    /// ttl.
    pub servers: [Server; 3],
    /// The claims; those beyond the model's number stay idle.
    pub claims: [Claim; MAX_CLAIMS],
    /// The number of server restarts that may still happen.
    pub restarts: u8,
    /// History that only the properties read.
    pub seen: Seen,
}

/// History for the properties. Every field except `highest` is reset at each step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seen {
    /// The highest fencing token of any holder so far.
    pub highest: Option<u8>,
    /// A second holder has started.
    pub handed_off: bool,
    /// A new holder's fencing token was not above all earlier ones.
    pub fence_not_above: bool,
    /// A confirmed renewal has moved a deadline.
    pub renewed: bool,
    /// A restarted server has voted again.
    pub voted_again: bool,
}

impl Redlock {
    /// Whether the safeguard is in place.
    pub fn has(&self, safeguard: Safeguard) -> bool {
        self.without != Some(safeguard)
    }
}

impl Model for Redlock {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            servers: self.counters.map(Server::new),
            claims: [Claim::default(); MAX_CLAIMS],
            restarts: self.restarts,
            seen: Seen::default(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.possible(state, actions);
    }

    fn next_state(&self, state: &State, step: Action) -> Option<State> {
        let mut next = *state;
        next.seen = Seen {
            highest: state.seen.highest,
            ..Seen::default()
        };
        self.take(&mut next, step);
        next.settle(self);
        let other = next.with_claims_swapped();
        Some(next.min(other))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(self)
    }
}

impl State {
    /// Clears irrelevant fields and sorts the servers, to reduce the number of states.
    fn settle(&mut self, rules: &Redlock) {
        for (number, claim) in self.claims.iter_mut().enumerate() {
            claim.settle(rules);
            let is_under_way = self.servers.iter().any(|server| server.links[number].acquire);
            if !is_under_way && !matches!(claim.phase, Phase::Acquiring { .. }) {
                claim.proposal = 0;
            }
            for server in &mut self.servers {
                let own = server.is_held_by(number);
                let link = &mut server.links[number];
                link.settle(claim.phase);
                // Drop a pending release that cannot change anything, because the claim lacks the key.
                link.release &= own || !rules.has(Safeguard::ReleaseCompares);
            }
        }
        if self.restarts == 0 {
            self.shift_fences();
        }
        let oldest = NOW - rules.ttl;
        for server in &mut self.servers {
            if !rules.has_fences {
                server.counter = 0;
            }
            server.restarted = server.restarted.map(|since| since.max(oldest));
        }
        self.servers.sort();
    }

    /// Shifts the fencing tokens so that the lowest is 0, because only their order matters. This is
    /// valid only when no server can restart with a counter of 0.
    fn shift_fences(&mut self) {
        let mut fences = self.fences();
        let lowest = fences.iter().map(|fence| **fence).min().unwrap_or_default();
        for fence in &mut fences {
            **fence -= lowest;
        }
        // Clamping a lower proposal to 0 is safe, because every server still rejects it.
        for claim in &mut self.claims {
            claim.proposal = claim.proposal.saturating_sub(lowest);
        }
    }

    /// Returns every fencing token and counter in the state, except the proposals.
    fn fences(&mut self) -> Vec<&mut u8> {
        let mut fences: Vec<&mut u8> = self.seen.highest.iter_mut().collect();
        for server in &mut self.servers {
            fences.push(&mut server.counter);
            let votes = server.links.iter_mut().filter_map(|link| link.vote.as_mut());
            fences.extend(votes.filter_map(|vote| match vote {
                Vote::Counted => None,
                Vote::Ahead(counter) => Some(counter),
            }));
        }
        for claim in &mut self.claims {
            if let Phase::Raising { fence, .. } = &mut claim.phase {
                fences.push(fence);
            }
        }
        fences
    }

    /// Returns the highest fencing token, counter or proposal in the state.
    pub(crate) fn highest_fence(&self) -> u8 {
        let mut state = *self;
        let proposals = self.claims.iter().map(|claim| claim.proposal);
        let known = state.fences().into_iter().map(|fence| *fence);
        proposals.chain(known).max().unwrap_or_default()
    }

    /// The symmetric state in which the first two claims are swapped.
    fn with_claims_swapped(&self) -> Self {
        let mut other = *self;
        other.claims.swap(0, 1);
        for server in &mut other.servers {
            server.links.swap(0, 1);
            if let Some(key) = &mut server.key
                && key.owner < 2
            {
                key.owner = 1 - key.owner;
            }
        }
        other.servers.sort();
        other
    }

    /// Counts the servers that satisfy `is_so`.
    pub(crate) fn count(&self, is_so: impl Fn(&Server) -> bool) -> usize {
        self.servers.iter().filter(|server| is_so(server)).count()
    }
}
