//! A waiter that polls rarely keeps its position, and is woken when the lock has room.

use std::time::Duration;

use tokio::time::Instant;

use super::{Caller, Fixture, KEY, LONG, SHORT, may_have_expired};
use crate::backend::{Notification, POSITION_TTL};
use crate::options::LockMode::Exclusive;

async fn sleeper(fixture: &Fixture, position_ttl: Duration) -> Caller<'_> {
    let mut sleeper = fixture.caller(Exclusive);
    sleeper.queue.position_ttl = position_ttl;
    sleeper.queue.sleep = LONG;
    sleeper.poll().await.unwrap_refused();
    sleeper
}

pub(super) async fn sleeper_keeps_position_while_lock_is_held(fixture: Fixture) {
    fixture.holder(Exclusive).await;
    let mut sleeper = sleeper(&fixture, SHORT).await;
    fixture.wait_out(SHORT).await;
    assert_eq!(fixture.waiters(KEY).await, [sleeper.token()]);
    assert!(sleeper.poll().await.unwrap_refused().had_position);
}

pub(super) async fn release_wakes_sleepers_behind_first_waiter(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    fixture.waiter(Exclusive).await;
    let mut sleeper = sleeper(&fixture, POSITION_TTL).await;
    holder.release().await;
    assert_eq!(sleeper.notified().await, Notification::Changed);
}

pub(super) async fn refusal_wakes_sleeper_after_holder_has_expired(fixture: Fixture) {
    let mut holder = fixture.holder(Exclusive).await;
    let mut sleeper = sleeper(&fixture, POSITION_TTL).await;
    holder.request.ttl = SHORT;
    holder.poll().await.unwrap_granted();
    fixture.wait_out(SHORT).await;
    // The sleeper's time may count from the expiry, so this call may even get the lock.
    fixture.caller(Exclusive).poll().await;
    assert_eq!(sleeper.notified().await, Notification::Changed);
}

pub(super) async fn sleeper_that_does_not_ask_loses_position(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    sleeper(&fixture, POSITION_TTL).await;
    let mut next = fixture.waiter(Exclusive).await;
    let start = Instant::now();
    holder.release().await;
    next.poll_until_granted().await;
    assert!(may_have_expired(start, POSITION_TTL));
}
