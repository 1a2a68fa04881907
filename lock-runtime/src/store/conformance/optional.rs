//! Conformance rules for the optional `LockStore` methods. A rule passes if the store does not
//! implement the method.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::subject::{
    LONG_TTL, MAX_LATENESS, POLL_INTERVAL, SHORT_TTL, Subject, Verdict, ensure, ensure_larger, request,
};
use crate::store::{LockStore, StoreError};

/// How long `released` must stay pending while the lock is held.
const QUIET_PERIOD: Duration = Duration::from_millis(500);

fn if_supported<T>(reply: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
    match reply {
        Err(error) if error.is_unsupported() => Ok(None),
        reply => reply.map(Some),
    }
}

pub(super) async fn inspect_returns_the_holder(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    let Some(record) = request("inspect", async { if_supported(second.0.inspect(key).await) }).await? else {
        return Ok(());
    };
    let message = "`inspect` found a holder for a key that was never locked";
    ensure(record.is_none(), message)?;
    let inspect = || request("inspect", second.0.inspect(key));

    let sent = Instant::now();
    let (token, _) = first.acquire(key, LONG_TTL).await?;
    let record = inspect().await?.ok_or("`inspect` returned `None` for a held lock")?;
    let message = "`inspect` did not return the holder's token unchanged";
    ensure(record.token == token, message)?;
    let remaining = record.remaining;
    let message =
        format!("`inspect` reported {remaining:?} remaining for a new lock; expected about its ttl, {LONG_TTL:?}");
    ensure(remaining.abs_diff(LONG_TTL) <= sent.elapsed() + MAX_LATENESS, &message)?;
    // Release from the other client, as `force_release` does.
    second.release_held(key, &record.token).await?;
    ensure(inspect().await?.is_none(), "`inspect` found a holder after the release")?;

    first.acquire(key, SHORT_TTL).await?;
    let limit = subject.latest_expiry(SHORT_TTL);
    loop {
        let is_last = Instant::now() > limit;
        if inspect().await?.is_none() {
            return Ok(());
        }
        ensure(!is_last, "`inspect` found a holder long after the lock had expired")?;
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn released_waits_for_the_release(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    let (token, _) = first.acquire(key, LONG_TTL).await?;
    let mut released = pin!(second.0.released(key));
    if let Ok(reply) = timeout(QUIET_PERIOD, released.as_mut()).await {
        let returned = request("released", async { if_supported(reply) }).await?;
        ensure(returned.is_none(), "`released` returned while the lock was held")?;
        return first.release_held(key, &token).await;
    }
    // Poll `released` concurrently with the release (`try_join!`). If it were not polled meanwhile,
    // it could keep holding a connection that the release needs.
    let woken = async {
        let woken = timeout(MAX_LATENESS, request("released", released)).await;
        woken.map_err(|_| "`released` did not return after another client had released the lock")?
    };
    tokio::try_join!(first.release_held(key, &token), woken)?;
    let at_once = timeout(MAX_LATENESS, request("released", second.0.released(key))).await;
    at_once.map_err(|_| "`released` did not return for a lock that was already free; it must subscribe to releases first, then check whether the lock is free")?
}

pub(super) async fn fencing_tokens_increase_across_keys(subject: &Subject<impl LockStore>) -> Verdict {
    if !subject.first.0.orders_fences_across_keys() {
        return Ok(());
    }
    let mut last = None;
    for (round, suffix) in ["a", "a", "a", "b", "a", "c", "b"].into_iter().enumerate() {
        let (client, key) = (subject.client(round / 2), format!("{}-{suffix}", subject.key));
        let (token, fence) = client.acquire(&key, LONG_TTL).await?;
        if let Some((earlier, earlier_suffix)) = last.replace((fence, suffix)) {
            let after = if earlier_suffix == suffix {
                "a release"
            } else {
                "switching to a different key; if `orders_fences_across_keys` is true, all keys must share one sequence"
            };
            ensure_larger(earlier, fence, after)?;
        }
        client.release_held(&key, &token).await?;
    }
    Ok(())
}
