//! A position expires if it is not polled while its lock has room.

use tokio::time::Instant;

use super::{Fixture, KEY, LONG, SHORT, may_have_expired};
use crate::options::LockMode::Exclusive;

pub(super) async fn position_expires_while_lock_has_room(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    let mut dead = fixture.caller(Exclusive);
    dead.queue.position_ttl = SHORT * 4;
    let start = Instant::now();
    dead.poll().await.unwrap_refused();
    let mut next = fixture.waiter(Exclusive).await;
    holder.release().await;
    next.poll_until_granted().await;
    assert!(may_have_expired(start, dead.queue.position_ttl));
}

pub(super) async fn position_behind_holder_expires_or_is_kept(fixture: Fixture) {
    fixture.holder(Exclusive).await;
    let mut waiter = fixture.caller(Exclusive);
    waiter.queue.position_ttl = SHORT;
    waiter.poll().await.unwrap_refused();
    fixture.wait_out(SHORT).await;
    let is_kept = fixture.waiters(KEY).await == [waiter.token()];
    assert_eq!(is_kept, fixture.differences.keeps_position_behind_holder);
}

pub(super) async fn poll_extends_position(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    let mut waiter = fixture.caller(Exclusive);
    for position_ttl in [SHORT, LONG] {
        waiter.queue.position_ttl = position_ttl;
        waiter.poll().await.unwrap_refused();
    }
    holder.release().await;
    fixture.wait_out(SHORT).await;
    fixture.caller(Exclusive).poll().await.unwrap_refused();
}

pub(super) async fn refusal_says_whether_claim_had_position(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    let mut waiter = fixture.caller(Exclusive);
    assert!(!waiter.poll().await.unwrap_refused().had_position);
    waiter.queue.position_ttl = SHORT;
    assert!(waiter.poll().await.unwrap_refused().had_position);

    holder.release().await;
    fixture.caller(Exclusive).poll_until_granted().await;
    assert!(!waiter.poll().await.unwrap_refused().had_position);
}

pub(super) async fn lock_of_expired_holder_goes_to_first_waiter(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    let mut first = fixture.waiter(Exclusive).await;
    let mut second = fixture.waiter(Exclusive).await;
    holder.release_after(SHORT).await;
    fixture.wait_out(SHORT * 2).await;
    second.poll().await.unwrap_refused();
    assert!(!fixture.admits(KEY, Exclusive).await);
    first.poll().await.unwrap_granted();
}
