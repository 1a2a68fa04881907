//! Leases on one server, with lost replies and delayed requests.
//!
//! Each client is one claim with its own owner token. A process that locks twice is two clients.

mod actions;
mod client;
pub mod properties;
mod server;

pub use actions::Action;
pub use client::{Call, Client, Late, Phase, Stage};
pub use server::{Reply, Request, Server};

use stateright::{Model, Property};

/// A safeguard that a test can remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Safeguard {
    /// A deadline counts from when the request was sent, not from when the reply arrived.
    DeadlineFromSend,
    /// The deadline allows for clock drift (`lease::state::deadline`).
    Drift,
    /// A release deletes the key only if the claim owns it (`release.lua`).
    ReleaseCompares,
    /// A renewal extends the key only if the claim owns it, and never creates it (`renew.lua`).
    RenewalCompares,
    /// A repeated acquire succeeds if the claim already owns the key (`acquire.lua`).
    Idempotent,
    /// An acquire that times out does not count as granted.
    UnknownIsNoGrant,
    /// The key and its ttl are set atomically (`SET … PX`).
    ExpiryWithTheKey,
    /// A caller that is cancelled after an unknown outcome releases the lock
    /// (`ReleaseRetries::give_up`).
    ReleaseAfterUnknown,
    /// A release is repeated while a delayed acquire may still arrive (`LATE_REQUEST_PERIOD`).
    RepeatRelease,
    /// The fencing counter is a separate key, which survives releases and expiry
    /// (`lib/fences.lua`).
    CounterOutlivesKey,
}

/// The model's configuration.
#[derive(Debug, Clone)]
pub struct Lease {
    /// The number of claims.
    pub clients: usize,
    /// The maximum number of attempts for each claim.
    pub tries: u8,
    /// The maximum number of renewals for each hold.
    pub renewals: u8,
    /// The safeguard that is removed.
    pub without: Option<Safeguard>,
}

/// One state of the whole system.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    /// The server. Its clock differs from the clients' by at most [`SKEW`](crate::SKEW) over a ttl.
    pub server: Server,
    /// The claims.
    pub clients: Vec<Client>,
    /// History that only the properties read.
    pub seen: Seen,
}

/// History for the properties. Every field except `highest` is reset at each step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Seen {
    /// The highest fencing token of any holder so far.
    pub highest: Option<u8>,
    /// A second holder has started.
    pub handed_off: bool,
    /// A new holder's fencing token was not above all earlier ones.
    pub fence_not_above: bool,
    /// A claim was refused because of its own key.
    pub refused_by_itself: bool,
    /// A confirmed renewal has moved a deadline.
    pub renewed: bool,
}

impl Seen {
    fn entered(&mut self, fence: u8) {
        self.handed_off = self.highest.is_some();
        self.fence_not_above = self.highest.is_some_and(|highest| fence <= highest);
        self.highest = self.highest.max(Some(fence));
    }

    fn forget(&mut self) {
        *self = Self {
            highest: self.highest,
            ..Self::default()
        };
    }
}

impl Lease {
    /// Whether the safeguard is in place.
    pub fn has(&self, safeguard: Safeguard) -> bool {
        self.without != Some(safeguard)
    }
}

impl Model for Lease {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            server: Server::default(),
            clients: vec![Client::default(); self.clients],
            seen: Seen::default(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.possible(state, actions);
    }

    fn next_state(&self, state: &State, step: Action) -> Option<State> {
        let mut next = state.clone();
        self.take(&mut next, step);
        next.clients.iter_mut().for_each(Client::settle);
        if self.has(Safeguard::CounterOutlivesKey) {
            next.shift_fences();
        }
        next.sort_clients();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}

impl State {
    /// Shifts the fencing tokens so that the lowest is 0, because only their order matters.
    fn shift_fences(&mut self) {
        let mut fences: Vec<&mut u8> = vec![&mut self.server.counter];
        fences.extend(self.seen.highest.as_mut());
        for client in &mut self.clients {
            if let Some(Call {
                stage: Stage::Replied(Reply::Granted(fence)),
                ..
            }) = &mut client.call
            {
                fences.push(fence);
            }
        }
        let lowest = fences.iter().map(|fence| **fence).min().unwrap_or_default();
        for fence in fences {
            *fence -= lowest;
        }
    }

    /// Claims are interchangeable, so sorting them merges symmetric states.
    fn sort_clients(&mut self) {
        let owner = self.server.key.map(|key| key.owner);
        let mut order: Vec<usize> = (0..self.clients.len()).collect();
        // Two equal clients still differ if one of them owns the key.
        order.sort_by_key(|&index| (self.clients[index], owner == Some(index)));
        self.clients = order.iter().map(|&index| self.clients[index]).collect();
        if let Some(key) = &mut self.server.key {
            key.owner = order.iter().position(|&index| index == key.owner).unwrap_or(key.owner);
        }
    }
}
