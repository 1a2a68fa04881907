//! Rules that pause a call at each of its awaits in turn, while another client changes the lock. If
//! a store reads and then writes, one of these pauses falls between the two.
//!
//! A paused call may hold a database lock that the other client needs. So a step that fails or
//! waits during a pause is no violation, and these rules do not run beside the others.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{MaybeDone, maybe_done, try_join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::races::Late;
use super::subject::{CLOCK_TOLERANCE, LONG_TTL, SHORT_TTL, Subject, Verdict, ensure, new_token};
use crate::store::{LockStore, Ownership};

/// The most awaits of one call at which it is paused.
const MAX_PAUSES: usize = 24;
/// How long the other client may take before the paused call continues.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long a renewal is paused. A store that expires locks over 2 s late can hide its effect.
const DELAY: Duration = Duration::from_secs(3);

pub(super) async fn release_is_atomic(subject: &Subject<impl LockStore>) -> Verdict {
    ensure_held(subject, overtake_with_next_holder(subject, Late::Release).await?).await
}

pub(super) async fn renew_is_atomic(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    // A store may handle an unchanged ttl differently.
    let mut held = overtake_with_next_holder(subject, Late::Renew(LONG_TTL)).await?;
    held.extend(overtake_with_next_holder(subject, Late::Renew(SHORT_TTL)).await?);
    // A lock that has wrongly got the short ttl expires before this one.
    first.acquire(key, SHORT_TTL).await?;
    let (token, _) = subject.take_over(key, SHORT_TTL).await?;
    second.release_held(key, &token).await?;
    ensure_held(subject, held).await
}

/// Gives the lock to another holder during each pause of a call. Returns the keys and the tokens of
/// those holders.
async fn overtake_with_next_holder(subject: &Subject<impl LockStore>, late: Late) -> Verdict<Vec<(String, String)>> {
    let Subject { first, second, .. } = subject;
    // The number of awaits varies, so the rule stops only after several calls have had fewer.
    let (mut held, mut awaits, mut misses) = (Vec::new(), 0, 0);
    while awaits < MAX_PAUSES && misses < 3 {
        let (key, next) = (format!("{}-{}", subject.key, fastrand::u64(..)), new_token());
        let (former, _) = second.acquire(&key, LONG_TTL).await?;
        let call = async {
            match late {
                Late::Renew(ttl) => first.renew(&key, &former, ttl).await,
                Late::Release => first.release(&key, &former).await,
            }
        };
        let take_over = async {
            second.release(&key, &former).await?;
            second.try_acquire(&key, &next, LONG_TTL).await
        };
        let (was_paused, taken) = overtake(call, awaits + 1, PATIENCE, take_over).await;
        (awaits, misses) = if was_paused {
            (awaits + 1, 0)
        } else {
            (awaits, misses + 1)
        };
        held.extend(matches!(taken, Ok(Some(_))).then_some((key, next)));
    }
    Ok(held)
}

async fn ensure_held(subject: &Subject<impl LockStore>, held: Vec<(String, String)>) -> Verdict {
    let message =
        "a slow call of the former holder ended the next holder's lock; check the token and write in one atomic step";
    for (key, token) in held {
        subject.first.ensure_refused(&key, message).await?;
        ensure(subject.second.release(&key, &token).await? == Ownership::Held, message)?;
    }
    Ok(())
}

pub(super) async fn a_late_renew_does_not_undo_a_later_one(subject: &Subject<impl LockStore>) -> Verdict {
    let Subject { first, second, .. } = subject;
    let ttl = subject.min_ttl.max(DELAY * 2);
    let case = async |awaits| {
        let (key, token) = (format!("{}-{awaits}", subject.key), new_token());
        if !matches!(second.try_acquire(&key, &token, ttl).await, Ok(Some(_))) {
            return Ok(());
        }
        let retry = async {
            sleep(DELAY).await;
            (Instant::now(), second.renew(&key, &token, ttl).await)
        };
        let (_, (sent, reply)) = overtake(first.renew(&key, &token, ttl), awaits, DELAY + PATIENCE, retry).await;
        if reply != Ok(Ownership::Held) {
            return Ok(());
        }
        // The first renewal's ttl has ended by now, and that of the retry has not.
        for margin in [DELAY / 2, DELAY / 4, DELAY / 16] {
            sleep_until(sent + ttl - margin).await;
            let is_taken = matches!(second.try_acquire(&key, &new_token(), ttl).await, Ok(Some(_)));
            let message = "a slow `renew` made the lock expire sooner than its retry had promised; count the ttl from the write, or write only if the record is unchanged";
            ensure(!is_taken || sent.elapsed() + CLOCK_TOLERANCE >= ttl, message)?;
        }
        Ok(())
    };
    try_join_all((1..=MAX_PAUSES).map(case)).await.map(drop)
}

/// Polls `call` until it is woken at its n-th await, and then runs `other`. `call` continues when
/// that has ended, or after `patience`. Returns whether `call` got that far, and the output of
/// `other`.
async fn overtake<T>(
    call: impl Future,
    awaits: usize,
    patience: Duration,
    other: impl Future<Output = T>,
) -> (bool, T) {
    let (mut call, mut other) = (pin!(maybe_done(call)), pin!(other));
    let was_paused = poll_until_woken(call.as_mut(), awaits).await;
    let output = match timeout(patience, other.as_mut()).await {
        Ok(output) => tokio::join!(call, std::future::ready(output)).1,
        Err(_) => tokio::join!(call, other).1,
    };
    (was_paused, output)
}

/// Returns false if `call` ends before its n-th await.
async fn poll_until_woken<F: Future>(mut call: Pin<&mut MaybeDone<F>>, mut awaits: usize) -> bool {
    let counted = poll_fn(|context| {
        let Some(left) = awaits.checked_sub(1) else {
            return Poll::Ready(true);
        };
        awaits = left;
        call.as_mut().poll(context).map(|()| false)
    });
    // This gives the call a waker of its own, so that other futures of the task do not count.
    FuturesUnordered::from_iter([counted]).next().await == Some(true)
}
