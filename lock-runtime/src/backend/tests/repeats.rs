//! Every request may be sent twice, and changes only the lock of its own claim.

use futures_util::StreamExt;

use super::{Caller, Fixture, KEY, LONG, TIMEOUT};
use crate::backend::{Released, Renewed};
use crate::options::LockMode::{Exclusive, Permits, Shared};

pub(super) async fn repeated_acquire_resets_ttl(fixture: Fixture) {
    for mode in [Exclusive, Shared, Permits(1)] {
        let mut holder = fixture.caller(mode);
        holder.poll().await.unwrap_granted();
        let waiter = fixture.waiter(Exclusive).await;
        holder.request.ttl = LONG * 3;
        holder.poll().await.unwrap_granted();
        let remaining = fixture.inspect(KEY).await.unwrap().lock.remaining;
        assert!(remaining.unwrap() > LONG * 2, "{mode:?}: {remaining:?}");
        waiter.release().await;
        holder.release().await;
    }
}

pub(super) async fn repeated_acquire_takes_no_second_permit(fixture: Fixture) {
    let mut holder = fixture.caller(Permits(2));
    for _ in 0..3 {
        holder.poll().await.unwrap_granted();
    }
    assert!(fixture.admits(KEY, Permits(2)).await);
    holder.release().await;
    assert!(fixture.admits(KEY, Exclusive).await);
}

pub(super) async fn repeated_release_does_not_end_next_lease(fixture: Fixture) {
    let holder = fixture.holder(Exclusive).await;
    assert_eq!(holder.release().await, Released::Done);
    assert_eq!(holder.release().await, Released::Missing);
    let next = fixture.holder(Exclusive).await;
    assert_eq!(holder.release().await, Released::Taken);
    assert_eq!(next.release().await, Released::Done);
}

pub(super) async fn renewal_extends_only_lock_that_claim_holds(fixture: Fixture) {
    let renew = async |caller: &Caller<'_>| {
        let claims = [(&caller.claim, LONG * 3)];
        let (_, reply) = fixture.backend.renew(&claims, TIMEOUT).next().await.unwrap();
        reply.unwrap()
    };
    let remaining = async || fixture.inspect(KEY).await?.lock.remaining;

    let other = fixture.caller(Exclusive);
    assert_eq!(renew(&other).await, Renewed::Missing);
    let holder = fixture.holder(Exclusive).await;
    assert_eq!(renew(&other).await, Renewed::Taken);
    assert!(remaining().await.unwrap() <= LONG);
    assert_eq!(renew(&holder).await, Renewed::Extended);
    assert!(remaining().await.unwrap() > LONG * 2);
}
