//! The actions, their preconditions and their effects.

use super::client::{Client, Phase, Stage};
use super::server::{Reply, Request};
use super::{Lease, Safeguard, State};
use crate::NOW;

/// One step of the model. The `usize` is the index of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Action {
    /// Time passes, on all clocks.
    Tick,
    /// The key expires early, because the server's clock is fast.
    ExpireEarly,
    /// The client sends an acquire, or retries it after an unknown outcome (`Call::request`).
    Acquire(usize),
    /// The request arrives at the server, which runs the script.
    Arrive(usize),
    /// The client receives the reply (`Call::start_lease`, `LeaseInner::apply_reply`).
    Receive(usize),
    /// The request times out or its connection breaks, so its outcome is unknown.
    TimeOut(usize),
    /// A request reaches the server after the client has stopped waiting for its reply.
    ArriveLate(usize, Request),
    /// The network drops a request that the client has stopped waiting for.
    Lose(usize, Request),
    /// The wait times out, or the caller drops the call (`impl Drop for AcquireGuard`).
    GiveUp(usize),
    /// The client sends a renewal (`renewal::renew_batch`).
    Renew(usize),
    /// The client sends a release, even after the deadline, or retries it (`LeaseHandle::release`).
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
                // Skip a client that equals the previous one, because its actions are symmetric.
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
                // Ignore the reply to a renewal that is still in flight, as the runtime does.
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

    /// Abandons the pending request. An acquire's outcome is then unknown, a renewal leaves the
    /// deadline unchanged, and a release is retried.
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
                    // The grant arrived after its deadline, so the client must release it.
                    client.has_unknown_acquire = true;
                    return;
                }
                client.phase = Phase::Held { deadline, renewals: 0 };
                state.seen.entered(fence);
            }
            // The lock is busy. The client still releases it if an earlier acquire got no reply.
            (Phase::Acquiring { .. }, _) => client.phase = self.after_acquiring(client),
            (Phase::Held { deadline, .. }, Reply::Extended) => {
                // A reply after the deadline cannot revive the lease (`LeaseInner::apply_reply`).
                if NOW < deadline
                    && let Phase::Held { deadline, .. } = &mut client.phase
                {
                    *deadline = Client::deadline(self, call.sent);
                    state.seen.renewed = true;
                }
            }
            // The lease was released or lost. Another release is needed only if an acquire is in
            // flight.
            (Phase::Held { .. } | Phase::Releasing, _) => client.phase = self.after_release(client),
            (Phase::Idle | Phase::Over, _) => {}
        }
    }

    /// Returns the phase after a failed acquire. If the outcome is unknown, the client releases the
    /// lock (`impl Drop for AcquireGuard`).
    fn after_acquiring(&self, client: &Client) -> Phase {
        if client.has_unknown_acquire && self.has(Safeguard::ReleaseAfterUnknown) {
            Phase::Releasing
        } else {
            Phase::Over
        }
    }

    /// Returns the phase after the lease has ended. The client keeps releasing while a delayed
    /// acquire may still arrive (`LateRequest::Possible`).
    fn after_release(&self, client: &Client) -> Phase {
        if client.has_unknown_acquire && self.has(Safeguard::RepeatRelease) {
            Phase::Releasing
        } else {
            Phase::Over
        }
    }
}
