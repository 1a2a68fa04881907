//! Positions are ordered by the time at which their calls began.

use super::{Fixture, KEY, LONG};
use crate::options::LockMode::Exclusive;

pub(super) async fn waiters_get_lock_in_arrival_order(fixture: Fixture) {
    let mut holder = fixture.holder(Exclusive).await;
    let mut waiters = Vec::new();
    for _ in 0..4 {
        waiters.push(fixture.waiter(Exclusive).await);
    }
    while !waiters.is_empty() {
        holder.release().await;
        holder = waiters.remove(0);
        for later in waiters.iter_mut().rev() {
            later.poll().await.unwrap_refused();
        }
        holder.poll().await.unwrap_granted();
    }
}

pub(super) async fn call_that_has_waited_longer_goes_first(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    let mut young = fixture.waiter(Exclusive).await;
    let mut old = fixture.caller(Exclusive);
    old.request.waited = LONG;
    old.poll().await.unwrap_refused();
    holder.release().await;
    young.poll().await.unwrap_refused();
    old.poll().await.unwrap_granted();
}

pub(super) async fn poll_keeps_position_and_updates_its_calls(fixture: Fixture) {
    fixture.holder(Exclusive).await;
    let mut first = fixture.waiter(Exclusive).await;
    let second = fixture.waiter(Exclusive).await;
    first.queue.calls = 5;
    first.poll().await.unwrap_refused();
    assert_eq!(fixture.waiters(KEY).await, [first.token(), second.token()]);
    assert_eq!(fixture.inspect(KEY).await.unwrap().waiting[0].calls, 5);
}

pub(super) async fn refusal_counts_turns_ahead(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    let mut first = fixture.caller(Exclusive);
    let mut second = fixture.caller(Exclusive);
    let one_turn = u32::from(fixture.differences.counts_turns);
    for request in ["joining", "polling"] {
        assert_eq!(first.poll().await.unwrap_refused().turns, 0, "{request}");
        assert_eq!(second.poll().await.unwrap_refused().turns, one_turn, "{request}");
    }
    holder.release().await;
    first.poll().await.unwrap_granted();
    assert_eq!(second.poll().await.unwrap_refused().turns, 0);
}
