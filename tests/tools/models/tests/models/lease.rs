//! Leases on one server.

use lock_models::lease::properties::{
    FENCES_INCREASE, NO_CREATION, NO_LEFTOVER, NOT_BY_ITSELF, ONE_HOLDER, TTL_ENDS, UNKNOWN,
};
use lock_models::lease::{Lease, Safeguard};

use crate::{assert_safe, assert_violated};

/// Two claims that repeat requests and renew.
const PAIR: Lease = Lease {
    clients: 2,
    tries: 2,
    renewals: 2,
    without: None,
};

/// Three claims, for violations that need a third one.
const TRIO: Lease = Lease {
    clients: 3,
    tries: 1,
    renewals: 1,
    without: None,
};

#[test]
fn two_claims_are_safe() {
    assert_safe(PAIR, |_| true);
}

#[test]
fn three_claims_are_safe() {
    assert_safe(TRIO, |_| true);
}

#[test]
fn removing_any_safeguard_violates_its_property() {
    for (model, safeguard, property) in [
        (PAIR, Safeguard::DeadlineFromSend, ONE_HOLDER),
        (PAIR, Safeguard::Drift, ONE_HOLDER),
        (TRIO, Safeguard::ReleaseCompares, ONE_HOLDER),
        (TRIO, Safeguard::RenewalCompares, NO_CREATION),
        (TRIO, Safeguard::RenewalCompares, ONE_HOLDER),
        (PAIR, Safeguard::Idempotent, NOT_BY_ITSELF),
        (PAIR, Safeguard::UnknownIsNoGrant, UNKNOWN),
        (PAIR, Safeguard::UnknownIsNoGrant, ONE_HOLDER),
        (PAIR, Safeguard::ExpiryWithTheKey, TTL_ENDS),
        (PAIR, Safeguard::ReleaseAfterUnknown, NO_LEFTOVER),
        (PAIR, Safeguard::RepeatRelease, NO_LEFTOVER),
        (PAIR, Safeguard::CounterOutlivesKey, FENCES_INCREASE),
    ] {
        let without = Some(safeguard);
        assert_violated(Lease { without, ..model }, property);
    }
}
