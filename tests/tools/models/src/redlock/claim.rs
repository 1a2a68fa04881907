//! A claim, which is one attempt to acquire and hold the lock.

use super::{Redlock, Safeguard};
use crate::{DRIFT, NOW};

/// The state of one claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claim {
    /// The claim's current phase.
    pub phase: Phase,
    /// The proposed fencing token, while a vote is in flight or undecided.
    pub proposal: u8,
}

/// The phase of a claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// The claim has not sent a request yet.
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
        /// The time just before the acquire was sent.
        sent: u8,
        /// The fencing token, which is above all votes.
        fence: u8,
    },
    /// The claim has a lease, which may have expired unnoticed (`LeaseState::Held`).
    Held {
        /// The end of the lease, by the client's clock.
        deadline: u8,
        /// The start time of the renewal round in progress, if any.
        round: Option<u8>,
        /// The number of renewals so far.
        renewals: u8,
    },
    /// The claim has ended or was cancelled. Its requests may still be in flight.
    Over,
}

impl Claim {
    /// Whether the claim holds an unexpired lease, so that its body may run.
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

    /// Advances the time by one tick.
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

    /// Normalizes times that have expired, and discards the renewal round of an expired lease.
    pub(super) fn settle(&mut self, rules: &Redlock) {
        match &mut self.phase {
            Phase::Held { deadline, round, .. } if NOW >= *deadline => (*deadline, *round) = (0, None),
            Phase::Acquiring { sent } | Phase::Raising { sent, .. } => *sent = (*sent).max(NOW - rules.ttl),
            Phase::Held { .. } | Phase::Idle | Phase::Over => {}
        }
    }
}
