//! The rules about who holds a lock.

use super::subject::{LONG_TTL, SHORT_TTL, Subject, Verdict, ensure, ensure_larger, expect, new_token};
use crate::store::{LockStore, Ownership};

/// The largest integer that JSON and Lua do not round.
const MAX_FENCE: u64 = (1 << 53) - 1;

pub(super) async fn a_held_lock_is_refused(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    let (token, _) = first.acquire(key, LONG_TTL).await?;
    first
        .ensure_refused(key, "`try_acquire` succeeded for a lock that another token holds")
        .await?;
    let message = "a second client acquired a lock that the first client holds; all clients must use the same store";
    second.ensure_refused(key, message).await?;
    first.release_held(key, &token).await
}

pub(super) async fn acquire_is_atomic(subject: &Subject<impl LockStore>) -> Verdict {
    // Use each key for two rounds: the first races for a new key, and the second for a released
    // one. Many stores insert a new key but update a released one, and both must be atomic.
    for round in 0..20 {
        let key = format!("{}-{}", subject.key, round / 2);
        let grant = subject.race(&key).await?;
        let (token, _) = grant.ok_or("the lock was free, but all concurrent `try_acquire` calls returned `None`")?;
        subject.first.release_held(&key, &token).await?;
    }
    Ok(())
}

pub(super) async fn acquire_can_be_repeated(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    let (token, fence) = first.acquire(key, LONG_TTL).await?;
    let repeated = first.try_acquire(key, &token, LONG_TTL).await?;
    let repeated = repeated.ok_or(
        "`try_acquire` returned `None` for the holder's own token; a repeated call by the holder must succeed",
    )?;
    let message = "a repeated `try_acquire` returned a smaller fencing token";
    ensure(repeated >= fence, message)?;
    let message = "a repeated `try_acquire` freed the lock";
    second.ensure_refused(key, message).await?;
    first.release_held(key, &token).await?;
    let token = new_token();
    let next = second.try_acquire(key, &token, LONG_TTL).await?;
    let next = next.ok_or(
        "the lock was still held after two `try_acquire` calls with the same token and one \
        `release`; a single `release` must free the lock",
    )?;
    ensure_larger(repeated, next, "a repeated `try_acquire` and a release")?;
    second.release_held(key, &token).await
}

pub(super) async fn keys_are_independent(subject: &Subject<impl LockStore>) -> Verdict {
    let long = "k".repeat(980);
    let long_a = format!("{long}a");
    let long_b = format!("{long}b");
    let suffixes = [
        "", ":a", ":A", ":a ", "-a", ".a", "/a", ":a/b", ":%", ":*", ":'", ":\n", ":ä", ":🔒", &long_a, &long_b,
    ];
    let mut held = Vec::new();
    for suffix in suffixes {
        // Use one token for all keys, as a call with several keys does.
        let token = held.first().map_or_else(new_token, |(_, token)| String::clone(token));
        let key = format!("{}{suffix}", subject.key);
        let other = new_token();
        let length = key.len();
        let end = &suffix[suffix.len().saturating_sub(8)..];
        let reply = subject.second.try_acquire(&key, &other, LONG_TTL).await;
        let fence = reply.map_err(|reason| format!("for a key of {length} bytes that ends in {end:?}, {reason}"))?;
        let message = format!(
            "`try_acquire` returned `None` for a free key that ends in {end:?} while similar keys were held; compare \
             keys byte by byte"
        );
        ensure(fence.is_some(), &message)?;
        subject.second.release_held(&key, &other).await?;
        let fence = subject.first.try_acquire(&key, &token, LONG_TTL).await?;
        let message = "`try_acquire` returned `None` for a free key; one token must be able to hold several keys";
        ensure(fence.is_some(), message)?;
        held.push((key, token));
    }
    for (key, token) in &held {
        subject.first.release_held(key, token).await?;
    }
    Ok(())
}

pub(super) async fn release_frees_the_lock(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    let unknown = first.release(key, &new_token()).await?;
    expect(unknown, Ownership::Missing, "`release` of a key that was never locked")?;
    let (token, _) = first.acquire(key, LONG_TTL).await?;
    first.release_held(key, &token).await?;
    let reply = first.release(key, &token).await?;
    expect(reply, Ownership::Missing, "a repeated `release`")?;
    let (token, _) = second.acquire(key, LONG_TTL).await?;
    second.release_held(key, &token).await
}

pub(super) async fn release_checks_the_token(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    let (former, _) = first.acquire(key, LONG_TTL).await?;
    first.release_held(key, &former).await?;
    let (token, _) = second.acquire(key, LONG_TTL).await?;
    for (client, other) in [(first, former), (second, new_token())] {
        let reply = client.release(key, &other).await?;
        let message = "`release` by a non-holder freed the lock";
        first.ensure_refused(key, message).await?;
        expect(reply, Ownership::Taken, "`release` by a non-holder")?;
    }
    second.release_held(key, &token).await
}

pub(super) async fn renew_checks_the_token(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    let (former, _) = first.acquire(key, SHORT_TTL).await?;
    let (token, _) = subject.take_over(key, SHORT_TTL).await?;
    for (client, other) in [(first, former), (second, new_token())] {
        let reply = client.renew(key, &other, LONG_TTL).await?;
        expect(reply, Ownership::Taken, "`renew` by a non-holder")?;
    }
    // Renew twice in a row: some databases report no change if an update writes the same value.
    for _ in 0..2 {
        let reply = second.renew(key, &token, LONG_TTL).await?;
        expect(reply, Ownership::Held, "`renew` by the holder")?;
    }
    second.release_held(key, &token).await
}

pub(super) async fn renew_does_not_revive_a_released_lock(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    let unknown = first.renew(key, &new_token(), LONG_TTL).await?;
    expect(unknown, Ownership::Missing, "`renew` of a key that was never locked")?;
    // In all but the first and last rounds, the renewal races with the release.
    for round in 0..10 {
        let token = new_token();
        let fence = second.try_acquire(key, &token, LONG_TTL).await?;
        let message = "`renew` acquired a free lock; it must only extend a held lock, so make the token check and the \
            write one atomic operation";
        ensure(fence.is_some(), message)?;
        let renew = second.renew(key, &token, LONG_TTL);
        let release = second.release_held(key, &token);
        if round == 0 || round == 9 {
            release.await?;
            expect(renew.await?, Ownership::Missing, "`renew` of a released lock")?;
        } else if round % 2 == 0 {
            tokio::try_join!(renew, release)?;
        } else {
            tokio::try_join!(release, renew)?;
        }
    }
    Ok(())
}

pub(super) async fn fencing_tokens_increase(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    let (token, mut last) = first.acquire(key, LONG_TTL).await?;
    first.release_held(key, &token).await?;
    // `first` acquires more often than `second`, to catch a store that counts fencing tokens per
    // client.
    for client in [first, first, second, first, second] {
        let (token, fence) = client.acquire(key, LONG_TTL).await?;
        ensure_larger(std::mem::replace(&mut last, fence), fence, "a release")?;
        client.release_held(key, &token).await?;
    }
    let (_, expired) = first.acquire(key, SHORT_TTL).await?;
    let (token, fence) = subject.take_over(key, SHORT_TTL).await?;
    ensure_larger(expired, fence, "an expiry")?;
    let message = format!("a fencing token must be below 2^53, but the store returned {fence}");
    ensure(fence.get() <= MAX_FENCE, &message)?;
    second.release_held(key, &token).await
}

/// Checks that connecting a second client has not removed the lock that `token` holds.
pub(super) async fn a_lock_survives_a_new_client(subject: &Subject<impl LockStore>, token: &str) -> Verdict {
    let reply = subject.first.release(&subject.key, token).await?;
    let call = "after a second client connected, the holder's `release`";
    expect(reply, Ownership::Held, call).map_err(|reason| format!("{reason}, because connecting must not clear locks"))
}
