//! A claim: one token, one attempt, and the hold that may come of it.

use super::{Redlock, Safeguard};
use crate::{DRIFT, NOW};

/// The state of one claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claim {
    /// Its phase.
    pub phase: Phase,
    /// The proposed fencing token, while a vote is in flight or undecided.
    pub proposal: u8,
}

/// The phase of a claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// Before its first request.
    #[default]
    Idle,
    /// The acquire was sent to all servers.
    Acquiring {
        /// The time just before the requests.
        sent: u8,
    },
    /// A majority has granted, but too few have accepted the proposal. A higher fencing token is
    /// being written back.
    Raising {
        /// The clock before the first request.
        sent: u8,
        /// The fencing token, which is above all votes.
        fence: u8,
    },
    /// `LeaseState::Held`, or lost by its deadline without having noticed.
    Held {
        /// The end of the lease, by the client's clock.
        deadline: u8,
        /// A round of renewal is under way, and this was the clock before it.
        round: Option<u8>,
        /// The number of its renewals.
        renewals: u8,
    },
    /// It has ended or was cancelled. Its releases, and a late acquire, may still be under way.
    Over,
}

impl Claim {
    /// Whether its body may continue: the lease is held, and its deadline is ahead
    /// (`LeaseInner::state`).
    pub fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Held { deadline, .. } if NOW < deadline)
    }

    /// The deadline of a lease that was requested at `sent` (`lease::state::deadline`).
    pub(super) fn deadline(rules: &Redlock, sent: u8) -> u8 {
        let from = if rules.has(Safeguard::DeadlineFromSend) {
            sent
        } else {
            NOW
        };
        let drift = if rules.has(Safeguard::Drift) { DRIFT } else { 0 };
        from + rules.ttl - drift
    }

    /// A tick has passed.
    pub(super) fn tick(&mut self) {
        let times: [Option<&mut u8>; 2] = match &mut self.phase {
            Phase::Acquiring { sent } | Phase::Raising { sent, .. } => [Some(sent), None],
            Phase::Held { deadline, round, .. } => [Some(deadline), round.as_mut()],
            Phase::Idle | Phase::Over => [None, None],
        };
        for time in times.into_iter().flatten() {
            *time = time.saturating_sub(1);
        }
    }

    /// An expired lease stays lost, even if its renewal succeeds.
    pub(super) fn settle(&mut self, rules: &Redlock) {
        match &mut self.phase {
            Phase::Held { deadline, round, .. } if NOW >= *deadline => (*deadline, *round) = (0, None),
            Phase::Acquiring { sent } | Phase::Raising { sent, .. } => *sent = (*sent).max(NOW - rules.ttl),
            Phase::Held { .. } | Phase::Idle | Phase::Over => {}
        }
    }
}
