//! Every state of a few claims that share a lock or want two: nothing goes wrong with all rules in
//! place, and something known does with each rule taken out.

use std::time::Instant;

use lock_models::holders::Mode::{Alone, Permits, Shared};
use lock_models::holders::{Holders, Safeguard};
use stateright::{Checker, Expectation, HasDiscoveries, Model};

/// One lock for claims of all modes.
const SHARING: Holders = Holders {
    claims: &[(Alone, &[0]), (Shared, &[0]), (Shared, &[0]), (Permits(2), &[0])],
    is_cluster: false,
    without: None,
};

/// One lock for claims that do not agree on the number of permits.
const PERMITS: Holders = Holders {
    claims: &[
        (Alone, &[0]),
        (Permits(1), &[0]),
        (Permits(2), &[0]),
        (Permits(2), &[0]),
    ],
    ..SHARING
};

/// Three claims for two keys on one server, and one for a single key.
const TWO_KEYS: Holders = Holders {
    claims: &[(Alone, &[0, 1]), (Alone, &[1, 0]), (Alone, &[0, 1]), (Alone, &[1])],
    ..SHARING
};

/// Three claims for two keys on two nodes.
const TWO_NODES: Holders = Holders {
    claims: &[(Alone, &[0, 1]), (Alone, &[1, 0]), (Alone, &[1, 0])],
    is_cluster: true,
    without: None,
};

const ONE_MODE: &str = "all holders have one mode";
const LIMIT: &str = "no more holders than permits";
const NO_PASSING: &str = "nobody passes an `Alone` waiter";
const GOES_ON: &str = "somebody can go on";
const HANDED_OVER: &str = "a waiter is given the lock";

/// `happens`: what must be seen, or the model would not get to what it is about.
fn nothing_goes_wrong(model: Holders, happens: &[&'static str]) {
    let start = Instant::now();
    let checker = model.clone().checker().spawn_bfs().join();
    println!(
        "{model:?}: {} states, {} steps deep, {:?}",
        checker.unique_state_count(),
        checker.max_depth(),
        start.elapsed()
    );
    for property in model.properties() {
        if property.expectation == Expectation::Always {
            checker.assert_no_discovery(property.name);
        }
    }
    for name in happens {
        checker.assert_any_discovery(name);
    }
}

/// Without the rule, the checker finds how the accident happens.
fn it_takes(model: Holders, without: Safeguard, accident: &'static str) {
    let start = Instant::now();
    let model = Holders {
        without: Some(without),
        ..model
    };
    let wanted = HasDiscoveries::AllOf([accident].into());
    let checker = model.checker().finish_when(wanted).spawn_bfs().join();
    println!(
        "{without:?}: {} states, {:?}",
        checker.unique_state_count(),
        start.elapsed()
    );
    let path = checker.assert_any_discovery(accident);
    println!("  not \"{accident}\": {:?}", path.into_actions());
}

#[test]
fn claims_of_all_modes_with_every_rule_in_place() {
    nothing_goes_wrong(SHARING, &["claims share a lock", HANDED_OVER]);
}

#[test]
fn claims_with_permits_with_every_rule_in_place() {
    nothing_goes_wrong(PERMITS, &["all permits are in use", HANDED_OVER]);
}

#[test]
fn claims_for_two_keys_with_every_rule_in_place() {
    nothing_goes_wrong(TWO_KEYS, &["a claim has two keys", HANDED_OVER]);
}

#[test]
fn claims_for_two_keys_in_a_cluster_with_every_rule_in_place() {
    nothing_goes_wrong(TWO_NODES, &["a claim has two keys"]);
}

#[test]
fn a_claim_that_joins_as_many_holders_as_it_has_permits_is_one_too_many() {
    it_takes(PERMITS, Safeguard::PermitsAreCounted, LIMIT);
}

#[test]
fn a_dead_holder_that_is_counted_keeps_its_permit() {
    it_takes(
        PERMITS,
        Safeguard::ExpiredAreNotCounted,
        "a dead holder's permit is free",
    );
}

#[test]
fn a_shared_claim_that_does_not_compare_modes_holds_beside_any_other() {
    it_takes(SHARING, Safeguard::SharedComparesMode, ONE_MODE);
}

#[test]
fn a_shared_claim_that_does_not_look_at_the_queue_passes_an_exclusive_one() {
    it_takes(SHARING, Safeguard::SharedLooksAtQueue, NO_PASSING);
}

#[test]
fn a_set_that_is_not_deleted_has_holders_whose_lock_was_released_by_force() {
    it_takes(SHARING, Safeguard::NewGroupDeletesOldSet, "no set outlives its holders");
}

#[test]
fn a_renewal_after_the_expiry_passes_an_exclusive_claim() {
    it_takes(SHARING, Safeguard::RenewalComparesTime, NO_PASSING);
}

#[test]
fn a_late_release_that_does_not_compare_ends_the_next_hold() {
    it_takes(SHARING, Safeguard::ReleaseComparesKey, ONE_MODE);
}

#[test]
fn waiters_sleep_on_if_only_a_free_lock_is_announced() {
    it_takes(PERMITS, Safeguard::EveryChangeTells, "somebody wakes the waiters");
}

#[test]
fn three_claims_that_lose_their_place_refuse_each_other_forever() {
    it_takes(TWO_KEYS, Safeguard::OldestFirst, GOES_ON);
}

#[test]
fn a_first_key_that_is_not_given_back_is_held_by_a_waiter() {
    it_takes(TWO_NODES, Safeguard::FirstKeyIsGivenBack, "waiters hold nothing");
}

#[test]
fn claims_that_take_their_keys_in_any_order_refuse_each_other_forever() {
    it_takes(TWO_NODES, Safeguard::KeysHaveOneOrder, GOES_ON);
}
