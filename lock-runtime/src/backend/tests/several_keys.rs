//! A claim for several keys holds none of them while it waits, and says where it wants positions.

use super::{Caller, Fixture};
use crate::backend::WaitsFor;
use crate::options::LockMode::Exclusive;

pub(super) async fn claim_gets_all_keys_or_none(fixture: Fixture) {
    let holder = fixture.holder_of("b", Exclusive).await;
    let mut both = fixture.caller_for(&["a", "b"], Exclusive);
    both.poll().await.unwrap_refused();
    assert!(fixture.admits("a", Exclusive).await);

    holder.release().await;
    both.poll().await.unwrap_granted();
    for key in ["a", "b"] {
        assert!(!fixture.admits(key, Exclusive).await, "{key}");
    }
}

pub(super) async fn refusal_names_each_key_that_refuses(fixture: Fixture) {
    fixture.holder_of("a", Exclusive).await;
    fixture.holder_of("c", Exclusive).await;
    let mut all = fixture.caller_for(&["c", "b", "a"], Exclusive);
    assert_eq!(all.try_acquire().await.unwrap_refused().keys(), [0, 2]);
}

pub(super) async fn claim_takes_position_only_on_key_that_it_waits_for(fixture: Fixture) {
    fixture.holder_of("a", Exclusive).await;
    fixture.holder_of("b", Exclusive).await;
    let mut both = fixture.caller_for(&["a", "b"], Exclusive);
    for (waits_for, positions) in [
        (WaitsFor::Key(1), [0, 1]),
        (WaitsFor::All, [1, 1]),
        (WaitsFor::Key(0), [1, 0]),
        (WaitsFor::Nothing, [0, 0]),
    ] {
        both.queue.waits_for = waits_for;
        both.poll().await.unwrap_refused();
        let found = [fixture.waiters("a").await.len(), fixture.waiters("b").await.len()];
        assert_eq!(found, positions, "{waits_for:?}");
    }
}

/// Returns a claim whose turn has come on the key `a`, while `b` is held, and the next waiter for
/// `a`.
async fn turn_on_first_key(fixture: &Fixture) -> (Caller<'_>, Caller<'_>) {
    let holder = fixture.holder_of("a", Exclusive).await;
    fixture.holder_of("b", Exclusive).await;
    let mut both = fixture.caller_for(&["a", "b"], Exclusive);
    both.queue.waits_for = WaitsFor::Key(0);
    both.poll().await.unwrap_refused();
    let next = fixture.grantee(Exclusive).await;
    holder.release().await;
    (both, next)
}

pub(super) async fn claim_keeps_its_turn_while_other_key_refuses(fixture: Fixture) {
    let (mut both, mut next) = turn_on_first_key(&fixture).await;
    both.queue.waits_for = WaitsFor::All;
    assert_eq!(both.poll().await.unwrap_refused().keys(), [1]);
    assert!(fixture.inspect("a").await.is_none());
    assert!(!fixture.admits("a", Exclusive).await);
    next.poll().await.unwrap_refused();
}

pub(super) async fn claim_passes_on_turn_on_key_that_it_stops_waiting_for(fixture: Fixture) {
    let (mut both, mut next) = turn_on_first_key(&fixture).await;
    both.queue.waits_for = WaitsFor::Key(1);
    both.poll().await.unwrap_refused();
    next.passed_lock().await;
}

/// Otherwise two claims could each be first on one key, and wait for each other.
pub(super) async fn claim_has_same_arrival_on_all_keys(fixture: Fixture) {
    fixture.holder_of("a", Exclusive).await;
    fixture.holder_of("b", Exclusive).await;
    let mut first = fixture.caller_for(&["a", "b"], Exclusive);
    first.queue.waits_for = WaitsFor::Key(0);
    first.poll().await.unwrap_refused();
    let mut second = fixture.caller_for(&["a", "b"], Exclusive);
    second.poll().await.unwrap_refused();

    first.queue.waits_for = WaitsFor::All;
    first.poll().await.unwrap_refused();
    assert_eq!(fixture.waiters("b").await, [first.token(), second.token()]);
}
