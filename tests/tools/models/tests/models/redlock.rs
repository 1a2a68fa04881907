//! Redlock on three servers.

use lock_models::redlock::properties::{FENCES_INCREASE, ONE_HOLDER};
use lock_models::redlock::{Redlock, Safeguard};

use crate::{assert_safe, assert_violated};

/// Two competing claims, without fencing tokens.
const PAIR: Redlock = Redlock {
    claims: 2,
    ttl: 3,
    has_time: true,
    has_skew: true,
    has_fences: false,
    has_lost_votes: false,
    renewals: 0,
    restarts: 0,
    repopulates: false,
    counters: [0, 0, 0],
    without: None,
};

/// The claims renew, and restore the key on servers that have lost it.
const RENEWING: Redlock = Redlock {
    renewals: 2,
    restarts: 1,
    repopulates: true,
    ..PAIR
};

/// A server loses its data.
const RESTARTING: Redlock = Redlock { restarts: 1, ..PAIR };

/// Three claims, for violations that need a third one.
const TRIO: Redlock = Redlock {
    claims: 3,
    has_time: false,
    ..PAIR
};

/// Two claims with fencing tokens, on servers whose counters differ.
const FENCED: Redlock = Redlock {
    ttl: 2,
    has_fences: true,
    has_lost_votes: true,
    counters: [0, 0, 2],
    ..PAIR
};

/// Like `FENCED`, but a server may restart and lose its counter.
const FENCED_RESTARTING: Redlock = Redlock {
    has_skew: false,
    has_lost_votes: false,
    restarts: 1,
    counters: [0, 0, 0],
    ..FENCED
};

/// Three claims with fencing tokens. No time passes.
const FENCED_TRIO: Redlock = Redlock {
    has_fences: true,
    ..TRIO
};

#[test]
fn two_claims_are_safe() {
    assert_safe(PAIR, |_| true);
}

#[test]
fn renewing_claims_are_safe() {
    assert_safe(RENEWING, |_| true);
}

#[test]
fn claims_are_safe_when_server_loses_data() {
    assert_safe(RESTARTING, |_| true);
}

#[test]
fn three_claims_are_safe() {
    assert_safe(TRIO, |_| true);
}

#[test]
fn fences_increase_with_two_claims() {
    assert_safe(FENCED, |_| true);
}

#[test]
fn fences_increase_when_server_loses_counter() {
    assert_safe(FENCED_RESTARTING, |_| true);
}

#[test]
fn fences_increase_with_three_claims() {
    assert_safe(FENCED_TRIO, |_| true);
}

#[test]
fn removing_any_safeguard_violates_its_property() {
    for (model, safeguard, property) in [
        (FENCED, Safeguard::FenceWriteBack, FENCES_INCREASE),
        (FENCED, Safeguard::RaiseCompares, FENCES_INCREASE),
        (FENCED, Safeguard::VoteCounts, FENCES_INCREASE),
        (FENCED, Safeguard::VoteCompares, FENCES_INCREASE),
        (PAIR, Safeguard::DeadlineFromSend, ONE_HOLDER),
        (PAIR, Safeguard::Drift, ONE_HOLDER),
        (RESTARTING, Safeguard::DelayedRestart, ONE_HOLDER),
        (FENCED_RESTARTING, Safeguard::AdmissionRaises, FENCES_INCREASE),
        (FENCED_RESTARTING, Safeguard::AdmissionReadsMajority, FENCES_INCREASE),
        (TRIO, Safeguard::ReleaseCompares, ONE_HOLDER),
        (RENEWING, Safeguard::RenewalMajority, ONE_HOLDER),
    ] {
        let without = Some(safeguard);
        assert_violated(Redlock { without, ..model }, property);
    }
}
