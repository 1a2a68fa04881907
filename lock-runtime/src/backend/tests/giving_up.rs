//! A waiter gives up with a release, which removes its position or its grant.

use super::{Fixture, KEY};
use crate::backend::Released;
use crate::options::LockMode::{Exclusive, Shared};

pub(super) async fn waiter_that_gives_up_leaves_holder_and_other_waiters(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    let first = fixture.waiter(Exclusive).await;
    let second = fixture.waiter(Exclusive).await;
    let third = fixture.waiter(Exclusive).await;
    assert_eq!(second.release().await, Released::Taken);
    assert_eq!(fixture.waiters(KEY).await, [first.token(), third.token()]);
    assert_eq!(holder.release().await, Released::Done);
}

pub(super) async fn waiter_that_gives_up_passes_on_its_turn(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    let first = fixture.waiter(Exclusive).await;
    let mut second = fixture.grantee(Exclusive).await;
    holder.release().await;
    assert_ne!(first.release().await, Released::Done);
    assert!(!fixture.admits(KEY, Exclusive).await);
    second.passed_lock().await;
}

pub(super) async fn waiter_that_gives_up_returns_its_grant(fixture: Fixture) {
    for mode in [Exclusive, Shared] {
        let holder = fixture.holder(Exclusive).await;
        let mut waiter = fixture.grantee(mode).await;
        // A server need not record this poll, so its grant may have the first one's timestamp.
        waiter.poll().await.unwrap_refused();
        holder.release().await;
        waiter.release().await;
        assert!(fixture.admits(KEY, Exclusive).await, "{mode:?}");
    }
}

pub(super) async fn writer_that_gives_up_lets_readers_in(fixture: Fixture) {
    fixture.holder(Shared).await;
    let writer = fixture.waiter(Exclusive).await;
    let mut reader = fixture.grantee(Shared).await;
    writer.release().await;
    reader.passed_lock().await;
}
