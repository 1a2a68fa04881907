//! The invariants, and the states that must be reachable.

use stateright::Property;

use super::{Claim, Phase, Redlock, State};
use crate::NOW;

/// At most one body may continue at a time.
pub const ONE_HOLDER: &str = "one holder at a time";
/// Each holder has a higher fencing token than all earlier holders.
pub const FENCES_INCREASE: &str = "fencing tokens increase";
/// No key is older than its ttl.
pub const TTL_ENDS: &str = "nothing outlives its ttl";
/// No key remains when all claims have ended and no request is in flight.
pub const NO_LEFTOVER: &str = "no key is left over";

/// Returns the properties that apply to this configuration.
pub(super) fn all(model: &Redlock) -> Vec<Property<Redlock>> {
    let mut all = vec![
        Property::always(ONE_HOLDER, |_, state: &State| {
            state.claims.iter().filter(|claim| claim.is_active()).count() <= 1
        }),
        Property::always(FENCES_INCREASE, |_, state: &State| !state.seen.fence_not_above),
        Property::always(TTL_ENDS, |model: &Redlock, state: &State| {
            state.count(|server| server.key.is_some_and(|key| NOW >= key.armed + model.ttl)) == 0
        }),
        Property::always(NO_LEFTOVER, |model: &Redlock, state: &State| {
            let is_over = state
                .claims
                .iter()
                .take(model.claims)
                .all(|claim| claim.phase == Phase::Over);
            let under_way = state.count(|server| server.links.iter().any(|link| link.acquire || link.release));
            !is_over || under_way > 0 || state.count(|server| server.key.is_some()) == 0
        }),
        // Without these, the invariants could hold vacuously.
        Property::sometimes("a claim holds the lock", |_, state: &State| {
            state.claims.iter().any(Claim::is_active)
        }),
        Property::sometimes("an acquire arrives after the release", |_, state: &State| {
            let is_late = |number: usize| state.claims[number].phase == Phase::Over;
            let late_key = |server: &super::Server| server.key.is_some_and(|key| is_late(key.owner));
            state.count(late_key) > 0
        }),
    ];
    if model.has_fences {
        all.push(Property::sometimes("a second holder starts", |_, state: &State| {
            state.seen.handed_off
        }));
    }
    if model.renewals > 0 {
        all.push(Property::sometimes(
            "a renewal extends a deadline",
            |_, state: &State| state.seen.renewed,
        ));
    }
    if model.restarts > 0 {
        all.push(Property::sometimes(
            "a server votes again after its restart",
            |_, state: &State| state.seen.voted_again,
        ));
    }
    all
}
