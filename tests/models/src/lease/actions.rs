//! The actions, their preconditions and their effects.

use super::client::{Client, Phase, Stage};
use super::server::{Reply, Request};
use super::{Lease, Safeguard, State};
use crate::NOW;

/// One step. The number is the claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Action {
    /// Time passes, on all clocks.
    Tick,
    /// The server's clock is fast: the key is gone a little early.
    ExpireEarly,
    /// `Call::request`: sends an acquire, or repeats it with the same token after an unknown
    /// outcome.
    Acquire(usize),
    /// The request arrives at the server, which runs the script.
    Arrive(usize),
    /// The reply arrives: `Call::start_lease`, `LeaseInner::apply_reply`.
    Receive(usize),
    /// The request times out or its connection breaks, so its outcome is unknown.
    TimeOut(usize),
    /// A request that nobody waits for arrives after all.
    ArriveLate(usize, Request),
    /// It never arrives.
    Lose(usize, Request),
    /// The wait is over, or the caller dropped the call: `impl Drop for AcquireGuard`.
    GiveUp(usize),
    /// `renewal::renew_batch`
    Renew(usize),
    /// Sends a release, even after the deadline (`LeaseHandle::release`), and repeats it until
    /// there is a reply (`ReleaseRetries::repeat`).
    Release(usize),
}

impl Lease {
    pub(super) fn possible(&self, state: &State, actions: &mut Vec<Action>) {
        actions.push(Action::Tick);
        if state.server.may_expire() {
            actions.push(Action::ExpireEarly);
        }
        for (claim, client) in state.clients.iter().enumerate() {
            if claim > 0 && state.clients[claim - 1] == *client && state.server.key.is_none_or(|key| key.owner != claim)
            {
                // An identical client has the same actions.
                continue;
            }
            self.actions_of(claim, client, actions);
        }
    }

    fn actions_of(&self, claim: usize, client: &Client, actions: &mut Vec<Action>) {
        match client.call.map(|call| call.stage) {
            Some(Stage::Sent) => actions.extend([Action::Arrive(claim), Action::TimeOut(claim)]),
            Some(Stage::Replied(_)) => actions.extend([Action::Receive(claim), Action::TimeOut(claim)]),
            None => {}
        }
        let mut late = client.late;
        for request in [Request::Acquire, Request::Renew, Request::Release] {
            if *late.of(request) > 0 {
                actions.extend([Action::ArriveLate(claim, request), Action::Lose(claim, request)]);
            }
        }
        let waits = client.call.is_some();
        match client.phase {
            Phase::Idle => actions.push(Action::Acquire(claim)),
            Phase::Acquiring { tries } if !waits => {
                if tries < self.tries {
                    actions.push(Action::Acquire(claim));
                }
                actions.push(Action::GiveUp(claim));
            }
            Phase::Held { deadline, renewals, .. } => {
                if !waits && renewals < self.renewals && NOW < deadline {
                    actions.push(Action::Renew(claim));
                }
                actions.push(Action::Release(claim));
            }
            // Only one release may be in flight, to bound the number of states.
            Phase::Releasing if !waits && client.late.releases == 0 => actions.push(Action::Release(claim)),
            Phase::Acquiring { .. } | Phase::Releasing | Phase::Over => {}
        }
    }

    pub(super) fn take(&self, state: &mut State, step: Action) {
        state.seen.forget();
        match step {
            Action::Tick => {
                state.server.tick(self);
                state.clients.iter_mut().for_each(Client::tick);
            }
            Action::ExpireEarly => state.server.forget(self),
            Action::Acquire(claim) => {
                let client = &mut state.clients[claim];
                let before = match client.phase {
                    Phase::Acquiring { tries } => tries,
                    _ => 0,
                };
                client.phase = Phase::Acquiring { tries: before + 1 };
                client.send(Request::Acquire);
            }
            Action::Arrive(claim) => {
                if let Some(call) = state.clients[claim].call {
                    let own = state.server.key.is_some_and(|key| key.owner == claim);
                    let reply = self.arrive(state, claim, call.request);
                    state.seen.refused_by_itself = own && reply == Reply::Busy;
                    if let Some(call) = &mut state.clients[claim].call {
                        call.stage = Stage::Replied(reply);
                    }
                }
            }
            Action::ArriveLate(claim, request) => {
                *state.clients[claim].late.of(request) -= 1;
                self.arrive(state, claim, request);
            }
            Action::Lose(claim, request) => *state.clients[claim].late.of(request) -= 1,
            Action::Receive(claim) => self.receive(state, claim),
            Action::TimeOut(claim) => self.time_out(state, claim),
            Action::GiveUp(claim) => {
                let client = &mut state.clients[claim];
                client.phase = self.after_acquiring(client);
            }
            Action::Renew(claim) => {
                let client = &mut state.clients[claim];
                if let Phase::Held { renewals, .. } = &mut client.phase {
                    *renewals += 1;
                }
                client.send(Request::Renew);
            }
            Action::Release(claim) => {
                let client = &mut state.clients[claim];
                // The reply to a renewal that the release overtakes is ignored
                // (`LeaseInner::apply_reply`).
                client.stop_waiting();
                client.phase = Phase::Releasing;
                client.send(Request::Release);
            }
        }
    }

    fn arrive(&self, state: &mut State, claim: usize, request: Request) -> Reply {
        let reply = state.server.apply(self, claim, request);
        state.clients[claim].granted |= matches!(reply, Reply::Granted(_));
        reply
    }

    /// The request timed out. An acquire: `AcquireGuard::finish` sees that the outcome is unknown.
    /// A renewal: the old deadline stays. A release: it is sent again.
    fn time_out(&self, state: &mut State, claim: usize) {
        let client = &mut state.clients[claim];
        client.stop_waiting();
        if matches!(client.phase, Phase::Acquiring { .. }) && !self.has(Safeguard::UnknownIsNoGrant) {
            let deadline = Client::deadline(self, NOW);
            client.phase = Phase::Held { deadline, renewals: 0 };
        }
    }

    fn receive(&self, state: &mut State, claim: usize) {
        let client = &mut state.clients[claim];
        let Some(call) = client.call.take() else { return };
        let Stage::Replied(reply) = call.stage else { return };
        match (client.phase, reply) {
            (Phase::Acquiring { .. }, Reply::Granted(fence)) => {
                let deadline = Client::deadline(self, call.sent);
                if NOW >= deadline {
                    // `Call::start_lease`: too late, so it counts as unknown and is cleared up.
                    client.has_unknown_acquire = true;
                    return;
                }
                client.phase = Phase::Held { deadline, renewals: 0 };
                state.seen.entered(fence);
            }
            // `LockError::Conflict`; if an earlier reply was lost, `impl Drop for AcquireGuard`
            // clears up.
            (Phase::Acquiring { .. }, _) => client.phase = self.after_acquiring(client),
            (Phase::Held { deadline, .. }, Reply::Extended) => {
                // After the deadline the lease is lost, and stays so (`LeaseInner::apply_reply`).
                if NOW < deadline
                    && let Phase::Held { deadline, .. } = &mut client.phase
                {
                    *deadline = Client::deadline(self, call.sent);
                    state.seen.renewed = true;
                }
            }
            // The reply to a release, or a renewal that finds the lease missing or taken. Only late
            // acquires still need a release (`ReleaseRetries::give_up`).
            (Phase::Held { .. } | Phase::Releasing, _) => client.phase = self.after_release(client),
            (Phase::Idle | Phase::Over, _) => {}
        }
    }

    /// `impl Drop for AcquireGuard`: without a hold, what may have been granted is deleted.
    fn after_acquiring(&self, client: &Client) -> Phase {
        if client.has_unknown_acquire && self.has(Safeguard::ReleaseAfterUnknown) {
            Phase::Releasing
        } else {
            Phase::Over
        }
    }

    /// There was a definite reply. A lost acquire may still arrive, so it continues
    /// (`LateRequest::Possible`).
    fn after_release(&self, client: &Client) -> Phase {
        if client.has_unknown_acquire && self.has(Safeguard::RepeatRelease) {
            Phase::Releasing
        } else {
            Phase::Over
        }
    }
}
