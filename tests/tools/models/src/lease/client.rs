//! A client: its phase, its pending request, and its abandoned requests.

use super::server::{Reply, Request};
use super::{Lease, Safeguard};
use crate::{DRIFT, NOW, TTL};

/// The state of one claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Client {
    /// The claim's current phase.
    pub phase: Phase,
    /// The request that is waiting for its reply.
    pub call: Option<Call>,
    /// Abandoned requests that may still reach the server.
    pub late: Late,
    /// Whether an acquire got no reply, and may still arrive after a release (`InFlight::Lost`).
    pub has_unknown_acquire: bool,
    /// Whether the server has granted the claim. Only the properties read this.
    pub granted: bool,
}

/// The phase of a claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// The client has not sent a request yet.
    #[default]
    Idle,
    /// The client is acquiring the lock (`acquire::call::Call`).
    Acquiring {
        /// The number of attempts so far.
        tries: u8,
    },
    /// The client has a lease, which may have expired unnoticed (`LeaseState::Held`).
    Held {
        /// The end of the lease, by the client's clock.
        deadline: u8,
        /// The number of renewals so far.
        renewals: u8,
    },
    /// The client is releasing a lock that it holds or may hold.
    Releasing,
    /// The client has finished, and sends no more requests.
    Over,
}

/// A pending request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Call {
    /// The kind of request.
    pub request: Request,
    /// The client's time just before it sent the request.
    pub sent: u8,
    /// How far the request has progressed.
    pub stage: Stage,
}

/// The stage of a pending request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// The request is on its way to the server.
    Sent,
    /// The server has executed the request, and the reply is in flight.
    Replied(Reply),
}

/// How many requests of each kind may still arrive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Late {
    /// The number of acquires in flight.
    pub acquires: u8,
    /// The number of renewals in flight.
    pub renewals: u8,
    /// The number of releases in flight.
    pub releases: u8,
}

impl Client {
    /// Whether the client holds an unexpired lease, so that its body may run.
    pub fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Held { deadline, .. } if NOW < deadline)
    }

    /// Sends a request and waits for its reply.
    pub(super) fn send(&mut self, request: Request) {
        if request == Request::Release {
            // The model knows whether an acquire is still in flight. The runtime does not, so it
            // repeats the release for ten seconds (`LATE_REQUEST_PERIOD`).
            self.has_unknown_acquire &= self.late.acquires > 0;
        }
        self.call = Some(Call {
            request,
            sent: NOW,
            stage: Stage::Sent,
        });
    }

    /// Abandons the pending request, which may still reach the server at any later time.
    pub(super) fn stop_waiting(&mut self) {
        let Some(call) = self.call.take() else { return };
        self.has_unknown_acquire |= call.request == Request::Acquire;
        if call.stage == Stage::Sent {
            *self.late.of(call.request) += 1;
        }
    }

    /// Advances the time by one tick.
    pub(super) fn tick(&mut self) {
        if let Some(call) = &mut self.call {
            call.sent = call.sent.saturating_sub(1);
        }
        if let Phase::Held { deadline, .. } = &mut self.phase {
            *deadline = deadline.saturating_sub(1);
        }
    }

    /// Clears irrelevant fields, to reduce the number of states.
    pub(super) fn settle(&mut self) {
        if let Some(call) = &mut self.call
            && call.request == Request::Release
        {
            call.sent = 0;
        }
        match &mut self.phase {
            Phase::Held { deadline, .. } if NOW >= *deadline => *deadline = 0,
            Phase::Releasing | Phase::Over => self.granted = false,
            _ => {}
        }
    }

    /// The deadline of a lease that was requested at `sent` (`lease::state::deadline`).
    pub(super) fn deadline(rules: &Lease, sent: u8) -> u8 {
        let from = if rules.has(Safeguard::DeadlineFromSend) {
            sent
        } else {
            NOW
        };
        let drift = if rules.has(Safeguard::Drift) { DRIFT } else { 0 };
        from + TTL - drift
    }
}

impl Late {
    /// Returns the counter for this kind of request.
    pub fn of(&mut self, request: Request) -> &mut u8 {
        match request {
            Request::Acquire => &mut self.acquires,
            Request::Renew => &mut self.renewals,
            Request::Release => &mut self.releases,
        }
    }

    /// Whether no abandoned request is in flight.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}
