//! The conformance suite accepts correct stores, and names the rule that a broken one breaks.

use futures_util::future::join_all;
use lock_runtime::store::conformance::{check, check_with_min_ttl};

use crate::test_store::{Fault, FullStore, MIN_TTL, Method, Quirk, TestStore, ms};

#[tokio::test]
async fn correct_stores_pass_despite_latency_or_rounded_ttl() {
    let stores = [
        TestStore::default(),
        TestStore::with_rtt(ms(80)),
        TestStore::with_quirk(Quirk::RoundsTtlUp),
    ];
    let checks = stores.iter().map(async |store| {
        tokio::try_join!(check(async || store.clone()), check(async || FullStore(store.clone()))).unwrap();
    });
    join_all(checks).await;
}

#[tokio::test]
async fn store_with_minimum_ttl_passes_check_with_min_ttl() {
    let store = FullStore(TestStore::with_quirk(Quirk::HasMinTtl));
    check_with_min_ttl(MIN_TTL, async || store.clone()).await.unwrap();
}

#[tokio::test]
async fn each_broken_store_fails_its_rule() {
    let cases = [
        (Quirk::ReleaseIgnoresToken, "release_checks_the_token"),
        (Quirk::RenewIgnoresToken, "renew_checks_the_token"),
        (Quirk::RenewRevives, "renew_does_not_revive_a_released_lock"),
        (Quirk::RenewDoesNothing, "renew_extends_the_lock"),
        (Quirk::RenewOnlyExtends, "renew_can_shorten_the_lock"),
        (Quirk::RenewOnlyShortens, "renew_can_lengthen_the_ttl"),
        (
            Quirk::RenewStartsTtlBeforeWrite,
            "a_late_renew_does_not_undo_a_later_one",
        ),
        (Quirk::KeepsNoTtlAfterRelease, "a_lock_expires_after_a_release"),
        (Quirk::RenewIsNotAtomic, "renew_is_atomic"),
        (Quirk::ReleaseIsNotAtomic, "release_is_atomic"),
        (Quirk::RenewTakesExpired, "renew_does_not_take_an_expired_lock"),
        (Quirk::RenewIsNotAtomic, "a_late_renew_does_not_affect_the_next_holder"),
        (
            Quirk::ReleaseIsNotAtomic,
            "a_late_release_does_not_affect_the_next_holder",
        ),
        (Quirk::DrawsFenceFirst, "fencing_tokens_follow_the_order_of_holders"),
        (Quirk::IgnoresTtl, "a_long_ttl_outlasts_a_short_one"),
        (Quirk::NeverExpires, "a_lock_expires"),
        (Quirk::RoundsTtlDown, "a_lock_does_not_expire_early"),
        (Quirk::RoundsClockDown, "a_lock_does_not_expire_early"),
        (Quirk::AcquireIsNotAtomic, "acquire_is_atomic"),
        (Quirk::TakeoverIsNotAtomic, "takeover_is_atomic"),
        (Quirk::RefusesRepeatedAcquire, "acquire_can_be_repeated"),
        (Quirk::RefusalExtends, "other_tokens_do_not_change_the_expiry"),
        (Quirk::FencesRestart, "fencing_tokens_increase"),
        (Quirk::FencesPerKey, "fencing_tokens_increase_across_keys"),
        (Quirk::IgnoresCase, "keys_are_independent"),
        (Quirk::InspectsExpired, "inspect_returns_the_holder"),
        (Quirk::SetIgnoresOldValue, "compare_and_set_checks_the_old_value"),
        (Quirk::SetIsNotAtomic, "compare_and_set_is_atomic"),
        (Quirk::CutsValues, "values_are_stored_unchanged"),
        (Quirk::ReleaseDeletesValue, "values_and_locks_are_separate"),
        (Quirk::KeepsValues, "a_value_expires_after_its_ttl"),
        (Quirk::ListSkipsAtCursor, "list_returns_each_lock_once"),
        (Quirk::HasLocalTime, "now_is_the_time"),
        (Quirk::RoundsTtlDown, "a_value_expires_after_its_ttl"),
        (Quirk::InspectsExpired, "list_returns_the_held_locks_with_the_prefix"),
        (Quirk::ReleasedReturnsAtOnce, "released_waits_for_the_release"),
        (Quirk::ReleasedMissesFreeLock, "released_waits_for_the_release"),
    ];
    let checks = cases.map(async |(quirk, rule)| {
        // A stall of the machine can hide a race or an early expiry, as the suite's documentation says.
        for attempts_left in (0..3).rev() {
            let store = FullStore(TestStore::with_quirk(quirk));
            store.0.state().rtt = ms(2);
            let result = check(async || store.clone()).await;
            if result
                .as_ref()
                .is_err_and(|violations| violations.rules().any(|broken| broken == rule))
            {
                return;
            }
            assert!(attempts_left > 0, "{quirk:?}: {result:?}");
        }
    });
    join_all(checks).await;
}

#[tokio::test]
async fn store_error_or_panic_is_reported_with_its_rule() {
    for (fault, text) in [
        (Fault::Fails, "`try_acquire` failed: the connection was reset"),
        (Fault::Panics, "a bug in the store"),
    ] {
        let store = TestStore::default();
        store.inject(Method::Acquire, fault, usize::MAX);
        let report = format!("{:?}", check(async || store.clone()).await.unwrap_err());
        let line = report
            .lines()
            .find(|line| line.starts_with("- a_free_lock_is_granted: "));
        assert!(line.unwrap().contains(text), "{report}");
    }
}

#[tokio::test]
async fn store_that_clears_locks_on_connect_fails() {
    let store = TestStore::default();
    let connect = async || {
        store.clear();
        store.clone()
    };
    let violations = check(connect).await.unwrap_err();
    assert!(violations.rules().eq(["a_lock_survives_a_new_client"]), "{violations}");
}
