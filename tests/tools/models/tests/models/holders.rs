//! Claims that share a lock, or that want two locks.

use lock_models::holders::Mode::{Exclusive, Permits, Shared};
use lock_models::holders::{Holders, Safeguard};

use crate::{assert_safe, assert_violated};

/// One lock for claims of all modes.
const SHARING: Holders = Holders {
    claims: &[(Exclusive, &[0]), (Shared, &[0]), (Shared, &[0]), (Permits(2), &[0])],
    is_cluster: false,
    without: None,
};

/// One lock for claims that do not agree on the number of permits.
const PERMITS: Holders = Holders {
    claims: &[
        (Exclusive, &[0]),
        (Permits(1), &[0]),
        (Permits(2), &[0]),
        (Permits(2), &[0]),
    ],
    ..SHARING
};

/// Three claims for two keys on one server, and one for a single key.
const TWO_KEYS: Holders = Holders {
    claims: &[
        (Exclusive, &[0, 1]),
        (Exclusive, &[1, 0]),
        (Exclusive, &[0, 1]),
        (Exclusive, &[1]),
    ],
    ..SHARING
};

/// Three claims for two keys on two nodes.
const TWO_NODES: Holders = Holders {
    claims: &[(Exclusive, &[0, 1]), (Exclusive, &[1, 0]), (Exclusive, &[1, 0])],
    is_cluster: true,
    without: None,
};

const ONE_MODE: &str = "all holders have one mode";
const LIMIT: &str = "no more holders than permits";
const NO_PASSING: &str = "no claim overtakes an exclusive waiter";
const PROGRESS: &str = "some claim makes progress";
const HANDED_OVER: &str = "a waiter is given the lock";

#[test]
fn exclusive_and_shared_claims_are_safe() {
    assert_safe(SHARING, |name| ["claims share a lock", HANDED_OVER].contains(&name));
}

#[test]
fn claims_with_permits_are_safe() {
    assert_safe(PERMITS, |name| ["all permits are in use", HANDED_OVER].contains(&name));
}

#[test]
fn claims_for_two_keys_are_safe() {
    assert_safe(TWO_KEYS, |name| ["a claim has two keys", HANDED_OVER].contains(&name));
}

#[test]
fn claims_for_two_cluster_nodes_are_safe() {
    assert_safe(TWO_NODES, |name| ["a claim has two keys"].contains(&name));
}

#[test]
fn removing_any_safeguard_violates_its_property() {
    for (model, safeguard, property) in [
        (PERMITS, Safeguard::PermitsAreCounted, LIMIT),
        (
            PERMITS,
            Safeguard::ExpiredAreNotCounted,
            "a dead holder's permit is free",
        ),
        (SHARING, Safeguard::SharedComparesMode, ONE_MODE),
        (SHARING, Safeguard::SharedChecksQueue, NO_PASSING),
        (SHARING, Safeguard::NewGroupDeletesOldSet, "no set outlives its holders"),
        (SHARING, Safeguard::RenewalComparesTime, NO_PASSING),
        (SHARING, Safeguard::ReleaseComparesKey, ONE_MODE),
        (
            PERMITS,
            Safeguard::EveryChangeNotifies,
            "an eligible waiter is notified",
        ),
        (TWO_KEYS, Safeguard::OldestFirst, PROGRESS),
        (TWO_NODES, Safeguard::FirstKeyIsGivenBack, "waiters hold nothing"),
        (TWO_NODES, Safeguard::KeysHaveOneOrder, PROGRESS),
    ] {
        let without = Some(safeguard);
        assert_violated(Holders { without, ..model }, property);
    }
}
