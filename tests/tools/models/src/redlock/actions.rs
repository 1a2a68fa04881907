//! The actions, their preconditions and their effects.

use super::claim::{Claim, Phase};
use super::{QUORUM, Redlock, Safeguard, Seen, State, Vote};
use crate::{NOW, SKEW};

/// One step of the model. Where a variant has both indices, the claim's comes before the server's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Action {
    /// Time passes, on all clocks.
    Tick,
    /// The key expires early on a server, because its clock is fast.
    ExpireEarly(usize),
    /// A server restarts without its data.
    Restart(usize),
    /// A restarted server may vote again. It copies the fencing counter from the server in the
    /// second field, or from all others if that is `None`.
    Admit(usize, Option<usize>),
    /// A claim sends an acquire to all servers. The second field is the proposed fencing token,
    /// which is arbitrary because it comes from a clock.
    Acquire(usize, u8),
    /// A server executes an acquire, which may be delayed past the claim's release or a restart.
    Arrive(usize, usize),
    /// A majority has granted the lock. The second field names a server whose vote was lost.
    Majority(usize, Option<usize>),
    /// Like `Majority`, but so late that a second round must confirm the votes.
    LateMajority(usize),
    /// A server raises its fencing counter to the claim's token (`raise_fence_counter.lua`).
    Raise(usize, usize),
    /// A majority has stored the fencing token in time, so the lease starts (`Call::start_lease`).
    Raised(usize),
    /// The claim got no majority in time, and sends a release to all servers.
    GiveUp(usize),
    /// The holder starts a renewal round (`renewal::renew_batch`).
    Renew(usize),
    /// A server executes the renewal. Renewals that arrive after their round are not modelled,
    /// because they can only extend the claim's own key.
    Extend(usize, usize),
    /// A majority has confirmed the renewal, so the deadline moves forward.
    Renewed(usize),
    /// The renewal round ends without a majority, so the deadline is unchanged.
    RoundOver(usize),
    /// The holder restores its key on a server that lacks it (`acquire_vote.lua`).
    Repopulate(usize, usize),
    /// The holder sends a release to all servers (`LeaseHandle::release`).
    Release(usize),
    /// A server executes a release.
    ArriveRelease(usize, usize),
}

impl Redlock {
    pub(super) fn possible(&self, state: &State, actions: &mut Vec<Action>) {
        if self.has_time {
            actions.push(Action::Tick);
        }
        for (index, server) in state.servers.iter().enumerate() {
            if self.has_skew && server.may_expire(self.ttl) {
                actions.push(Action::ExpireEarly(index));
            }
            if state.restarts > 0 {
                actions.push(Action::Restart(index));
            }
            let skew = if self.has_skew { SKEW } else { 0 };
            let waited = |since| NOW + skew >= since + self.ttl;
            if server
                .restarted
                .is_some_and(|since| waited(since) || !self.has(Safeguard::DelayedRestart))
            {
                if self.has(Safeguard::AdmissionReadsMajority) {
                    actions.push(Action::Admit(index, None));
                } else {
                    let others = (0..state.servers.len()).filter(|other| *other != index);
                    actions.extend(others.map(|other| Action::Admit(index, Some(other))));
                }
            }
        }
        for (number, claim) in state.claims.iter().enumerate().take(self.claims) {
            self.actions_of(number, *claim, state, actions);
            let raised = state.count(|server| server.links[number].raised);
            for (index, server) in state.servers.iter().enumerate() {
                let link = server.links[number];
                if link.acquire {
                    actions.push(Action::Arrive(number, index));
                }
                if link.release {
                    actions.push(Action::ArriveRelease(number, index));
                }
                match claim.phase {
                    // Stop at a majority. Raising more servers would only make later tokens larger.
                    Phase::Raising { .. } if !link.raised && raised < QUORUM => {
                        actions.push(Action::Raise(number, index))
                    }
                    Phase::Held { round: Some(_), .. } if !link.extended && server.is_held_by(number) => {
                        actions.push(Action::Extend(number, index));
                    }
                    _ => {}
                }
                let may_be_given = !link.acquire && server.key.is_none() && server.restarted.is_none();
                if self.repopulates && claim.is_active() && may_be_given {
                    actions.push(Action::Repopulate(number, index));
                }
            }
        }
    }

    fn actions_of(&self, number: usize, claim: Claim, state: &State, actions: &mut Vec<Action>) {
        let is_over = |claim: &Claim| claim.phase == Phase::Over;
        let in_time = |sent| NOW < Claim::deadline(self, sent);
        match claim.phase {
            // The third claim is a retry of one of the first two.
            Phase::Idle if number < 2 || state.claims[..2].iter().any(is_over) => {
                let proposals = if self.has_fences {
                    0..=state.highest_fence() + 1
                } else {
                    0..=0
                };
                actions.extend(proposals.map(|proposal| Action::Acquire(number, proposal)));
            }
            Phase::Acquiring { sent } => {
                let votes = state.count(|server| server.links[number].vote.is_some());
                if votes >= QUORUM && in_time(sent) {
                    actions.push(Action::Majority(number, None));
                    if self.has_fences {
                        actions.push(Action::LateMajority(number));
                    }
                }
                if votes > QUORUM && in_time(sent) && self.has_lost_votes {
                    actions.extend((0..votes).map(|lost_vote| Action::Majority(number, Some(lost_vote))));
                }
                actions.push(Action::GiveUp(number));
            }
            Phase::Raising { sent, .. } => {
                let raised = state.count(|server| server.links[number].raised);
                if raised >= QUORUM && in_time(sent) {
                    actions.push(Action::Raised(number));
                }
                actions.push(Action::GiveUp(number));
            }
            Phase::Held { round, renewals, .. } => {
                let is_valid = claim.is_active();
                if is_valid && round.is_none() && renewals < self.renewals {
                    actions.push(Action::Renew(number));
                }
                if round.is_some() {
                    let extended = state.count(|server| server.links[number].extended);
                    let enough = if self.has(Safeguard::RenewalMajority) {
                        QUORUM
                    } else {
                        1
                    };
                    if is_valid && extended >= enough {
                        actions.push(Action::Renewed(number));
                    }
                    actions.push(Action::RoundOver(number));
                }
                actions.push(Action::Release(number));
            }
            Phase::Idle | Phase::Over => {}
        }
    }

    pub(super) fn take(&self, state: &mut State, step: Action) {
        match step {
            Action::Tick => {
                state.servers.iter_mut().for_each(|server| server.tick(self.ttl));
                state.claims.iter_mut().for_each(Claim::tick);
            }
            Action::ExpireEarly(index) => state.servers[index].key = None,
            Action::Restart(index) => {
                state.restarts -= 1;
                state.servers[index].restart();
            }
            Action::Admit(index, source) => {
                // At least one other server knows the highest fencing token, because a majority
                // stored it (`GuardedServer::verify`).
                let is_source = |other: &usize| *other == index || source.is_none_or(|source| source == *other);
                let source = (0..state.servers.len()).filter(is_source);
                let highest = source.map(|other| state.servers[other].counter).max();
                let server = &mut state.servers[index];
                server.restarted = None;
                if self.has(Safeguard::AdmissionRaises) {
                    server.counter = highest.unwrap_or_default();
                }
            }
            Action::Acquire(number, proposal) => {
                state.claims[number] = Claim {
                    phase: Phase::Acquiring { sent: NOW },
                    proposal,
                };
                state
                    .servers
                    .iter_mut()
                    .for_each(|server| server.links[number].acquire = true);
            }
            Action::Arrive(number, index) => self.arrive(state, number, index),
            Action::Majority(number, lost_vote) => self.majority(state, number, lost_vote, true),
            Action::LateMajority(number) => self.majority(state, number, None, false),
            Action::Raise(number, index) => {
                if let Phase::Raising { fence, .. } = state.claims[number].phase {
                    let server = &mut state.servers[index];
                    server.links[number].raised = server.raise(number, fence, self);
                }
            }
            Action::Raised(number) => {
                if let Phase::Raising { sent, fence } = state.claims[number].phase {
                    self.enter(state, number, sent, fence);
                }
            }
            Action::Renew(number) => {
                if let Phase::Held { round, renewals, .. } = &mut state.claims[number].phase {
                    (*round, *renewals) = (Some(NOW), *renewals + 1);
                }
            }
            Action::Extend(number, index) => {
                let server = &mut state.servers[index];
                server.links[number].extended = server.extend(number);
            }
            Action::Renewed(number) => {
                if let Phase::Held { deadline, round, .. } = &mut state.claims[number].phase
                    && let Some(sent) = round.take()
                {
                    *deadline = Claim::deadline(self, sent);
                    state.seen.renewed = true;
                }
            }
            Action::RoundOver(number) => {
                if let Phase::Held { round, .. } = &mut state.claims[number].phase {
                    *round = None;
                }
            }
            Action::Repopulate(number, index) => state.servers[index].links[number].acquire = true,
            Action::GiveUp(number) | Action::Release(number) => {
                state.claims[number].phase = Phase::Over;
                state
                    .servers
                    .iter_mut()
                    .for_each(|server| server.links[number].release = true);
            }
            Action::ArriveRelease(number, index) => {
                let server = &mut state.servers[index];
                server.links[number].release = false;
                if server.is_held_by(number) || !self.has(Safeguard::ReleaseCompares) {
                    server.key = None;
                }
            }
        }
    }

    fn majority(&self, state: &mut State, number: usize, lost_vote: Option<usize>, in_time: bool) {
        if let Some(index) = lost_vote {
            state.servers[index].links[number].vote = None;
        }
        let Claim { phase, proposal } = state.claims[number];
        let Phase::Acquiring { sent } = phase else {
            return;
        };
        if !self.has_fences {
            return self.enter(state, number, sent, 0);
        }
        let counted = state.count(|server| server.links[number].vote == Some(Vote::Counted));
        if counted >= QUORUM && in_time {
            return self.enter(state, number, sent, proposal);
        }
        let votes = state.servers.iter().filter_map(|server| server.links[number].vote);
        let known = votes.map(|vote| match vote {
            Vote::Counted => proposal,
            Vote::Ahead(counter) => counter,
        });
        let fence = known.max().unwrap_or_default() + 1;
        if self.has(Safeguard::FenceWriteBack) {
            state.claims[number].phase = Phase::Raising { sent, fence };
        } else {
            self.enter(state, number, sent, fence);
        }
    }

    fn enter(&self, state: &mut State, number: usize, sent: u8, fence: u8) {
        state.claims[number].phase = Phase::Held {
            deadline: Claim::deadline(self, sent),
            round: None,
            renewals: 0,
        };
        if !self.has_fences {
            return;
        }
        let highest = state.seen.highest;
        state.seen = Seen {
            highest: highest.max(Some(fence)),
            handed_off: highest.is_some(),
            fence_not_above: highest.is_some_and(|highest| fence <= highest),
            ..Seen::default()
        };
    }

    fn arrive(&self, state: &mut State, number: usize, index: usize) {
        let Claim { phase, proposal } = state.claims[number];
        let server = &mut state.servers[index];
        server.links[number].acquire = false;
        // A restarted server does not vote until it is admitted again.
        let granted = match server.restarted {
            None => server.acquire(number, proposal, self),
            Some(_) => None,
        };
        let link = &mut server.links[number];
        match phase {
            Phase::Acquiring { .. } => {
                link.vote = granted;
                state.seen.voted_again = granted.is_some() && server.is_new;
            }
            // `ServerRelease::send` releases a grant that arrives after the release.
            Phase::Over => link.release = true,
            _ => {}
        }
    }
}
