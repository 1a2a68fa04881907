//! The fencing tokens of a lock increase with each grant.

use super::Fixture;
use crate::options::LockMode::{Exclusive, Permits, Shared};

pub(super) async fn each_grant_has_higher_token(fixture: Fixture) {
    let mut tokens = Vec::new();
    for mode in [Exclusive, Shared, Permits(2), Exclusive] {
        let mut holder = fixture.caller(mode);
        tokens.push(holder.try_acquire().await.unwrap_granted().first.get());
        let mut waiter = fixture.grantee(Exclusive).await;
        holder.release().await;
        tokens.push(waiter.passed_lock().await);
        tokens.push(waiter.poll().await.unwrap_granted().first.get());
        waiter.release().await;
    }
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

pub(super) async fn blocks_of_tokens_do_not_overlap(fixture: Fixture) {
    // Tokens follow the clock, which advances by 1,000 in a millisecond. A request may be faster.
    const BLOCK: u64 = 900;
    let mut firsts = Vec::new();
    let mut holder = fixture.caller(Exclusive);
    holder.queue.fences = BLOCK;
    for _ in 0..20 {
        let fences = holder.poll().await.unwrap_granted();
        assert_eq!(fences.count, BLOCK);
        firsts.push(fences.first.get());
    }

    let mut waiter = fixture.grantee(Exclusive).await;
    waiter.queue.fences = BLOCK;
    waiter.poll().await.unwrap_refused();
    holder.release().await;
    firsts.push(waiter.passed_lock().await);
    waiter.release().await;

    let plain = fixture.caller(Exclusive).try_acquire().await;
    firsts.push(plain.unwrap_granted().first.get());
    assert!(
        firsts.is_sorted_by(|earlier, later| earlier + BLOCK <= *later),
        "{firsts:?}"
    );
}

pub(super) async fn token_of_several_keys_is_in_order_on_each(fixture: Fixture) {
    let mut tokens = Vec::new();
    for keys in [&["b"][..], &["a", "b"], &["a"], &["a", "b"], &["b"]] {
        let mut holder = fixture.caller_for(keys, Exclusive);
        tokens.push(holder.try_acquire().await.unwrap_granted().first.get());
        holder.release().await;
    }
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}
