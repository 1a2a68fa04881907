//! The invariants, and the states that must be reachable.

use stateright::Property;

use super::client::{Client, Phase};
use super::{Lease, State};
use crate::{NOW, TTL};

/// At most one body may continue at a time.
pub const ONE_HOLDER: &str = "one holder at a time";
/// Each holder has a higher fencing token than all earlier holders.
pub const FENCES_INCREASE: &str = "fencing tokens increase";
/// Every holder was granted the lock by the server.
pub const UNKNOWN: &str = "every holder was granted the lock";
/// Only an acquire creates a key.
pub const NO_CREATION: &str = "a renewal never creates a key";
/// A key expires at most one ttl after its owner last acquired or renewed it.
pub const TTL_ENDS: &str = "nothing outlives its ttl";
/// A claim is refused only while another one has the key.
pub const NOT_BY_ITSELF: &str = "no claim is refused because of itself";
/// No key remains when all claims have ended and no request is in flight.
pub const NO_LEFTOVER: &str = "no key is left over";

/// Returns all properties of the model.
pub(super) fn all() -> Vec<Property<Lease>> {
    vec![
        Property::always(ONE_HOLDER, |_, state: &State| state.holders() <= 1),
        Property::always(FENCES_INCREASE, |_, state: &State| !state.seen.fence_not_above),
        Property::always(UNKNOWN, |_, state: &State| {
            let held = |client: &Client| matches!(client.phase, Phase::Held { .. });
            state.clients.iter().all(|client| !held(client) || client.granted)
        }),
        Property::always(NO_CREATION, |_, state: &State| {
            state.server.key.is_none_or(|key| !key.by_renewal)
        }),
        Property::always(TTL_ENDS, |_, state: &State| {
            state.server.key.is_none_or(|key| NOW < key.armed + TTL)
        }),
        Property::always(NOT_BY_ITSELF, |_, state: &State| !state.seen.refused_by_itself),
        Property::always(NO_LEFTOVER, |_, state: &State| {
            let over = |client: &Client| client.phase == Phase::Over && client.late.is_none();
            !state.clients.iter().all(over) || state.server.key.is_none()
        }),
        // Without these, the invariants could hold vacuously.
        Property::sometimes("a claim holds the lock", |_, state: &State| state.holders() == 1),
        Property::sometimes("a renewal extends a deadline", |_, state: &State| state.seen.renewed),
        Property::sometimes("a second holder starts", |_, state: &State| state.seen.handed_off),
        Property::sometimes(
            "a key expires under a lease that has not noticed",
            |_, state: &State| {
                let held = |client: &Client| matches!(client.phase, Phase::Held { .. });
                state.clients.iter().filter(|client| held(client)).count() > 1
            },
        ),
    ]
}

impl State {
    /// Returns the number of clients with an unexpired lease.
    fn holders(&self) -> usize {
        self.clients.iter().filter(|client| client.is_active()).count()
    }
}
