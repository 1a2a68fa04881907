//! A client: its phase, its pending request, and its abandoned requests.

use super::server::{Reply, Request};
use super::{Lease, Safeguard};
use crate::{DRIFT, NOW, TTL};

/// The state of one claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Client {
    /// Its phase.
    pub phase: Phase,
    /// The request whose reply it waits for.
    pub call: Option<Call>,
    /// Its requests that may still arrive, though nobody waits for their replies.
    pub late: Late,
    /// An acquire got no reply, and may arrive after the next release (`InFlight::Lost`).
    pub has_unknown_acquire: bool,
    /// For the properties: the server has granted its claim.
    pub granted: bool,
}

/// The phase of a claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// Before its first request.
    #[default]
    Idle,
    /// `acquire::call::Call`
    Acquiring {
        /// The number of its attempts.
        tries: u8,
    },
    /// `LeaseState::Held`, or lost by its deadline without having noticed.
    Held {
        /// The end of the lease, by the client's clock.
        deadline: u8,
        /// The number of its renewals.
        renewals: u8,
    },
    /// It releases the lock in case it has it: `release::start`, `ReleaseRetries::give_up`.
    Releasing,
    /// It sends nothing more.
    Over,
}

/// A pending request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Call {
    /// The kind of request.
    pub request: Request,
    /// The client's clock before it was sent.
    pub sent: u8,
    /// Its stage.
    pub stage: Stage,
}

/// The stage of a pending request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// On its way to the server.
    Sent,
    /// Executed, with the reply in flight.
    Replied(Reply),
}

/// How many requests of each kind may still arrive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Late {
    /// Acquires.
    pub acquires: u8,
    /// Renewals.
    pub renewals: u8,
    /// Releases.
    pub releases: u8,
}

impl Client {
    /// Whether its body may continue: the lease is held, and its deadline is ahead
    /// (`LeaseInner::state`).
    pub fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Held { deadline, .. } if NOW < deadline)
    }

    /// Sends a request and waits for its reply.
    pub(super) fn send(&mut self, request: Request) {
        if request == Request::Release {
            // The runtime instead repeats the release for ten seconds (`LATE_REQUEST_PERIOD`), by
            // when TCP has given up. The model knows when the last acquire has arrived or is lost.
            self.has_unknown_acquire &= self.late.acquires > 0;
        }
        self.call = Some(Call {
            request,
            sent: NOW,
            stage: Stage::Sent,
        });
    }

    /// Stops waiting for a reply (`Backend`: every operation has its own deadline). What is still
    /// on its way may arrive at any time.
    pub(super) fn stop_waiting(&mut self) {
        let Some(call) = self.call.take() else { return };
        self.has_unknown_acquire |= call.request == Request::Acquire;
        if call.stage == Stage::Sent {
            *self.late.of(call.request) += 1;
        }
    }

    /// A tick has passed.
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
    /// The count of one kind.
    pub fn of(&mut self, request: Request) -> &mut u8 {
        match request {
            Request::Acquire => &mut self.acquires,
            Request::Renew => &mut self.renewals,
            Request::Release => &mut self.releases,
        }
    }

    /// Whether anything may still arrive.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}
