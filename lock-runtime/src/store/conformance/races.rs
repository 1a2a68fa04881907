//! Rules that detect a store whose check and write are not atomic. They can miss a race, but have
//! no false positives.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::subject::{LONG_TTL, Subject, Verdict, ensure, ensure_larger, expect, new_token};
use crate::store::{LockStore, Ownership};
use crate::sync::Mutex;

/// How long each test repeats its race.
const DURATION: Duration = Duration::from_secs(3);
const MAX_ROUNDS: usize = 100;
const RACERS: usize = 4;

/// A request of a former holder that arrives after the lock has changed hands.
#[derive(Clone, Copy)]
pub(super) enum Late {
    Release,
    Renew(Duration),
}

pub(super) async fn a_late_release_does_not_affect_the_next_holder(subject: &Subject<impl LockStore>) -> Verdict {
    race_with_the_next_holder(subject, Late::Release).await
}

pub(super) async fn a_late_renew_does_not_affect_the_next_holder(subject: &Subject<impl LockStore>) -> Verdict {
    race_with_the_next_holder(subject, Late::Renew(Duration::from_millis(1))).await
}

/// Races a former holder's late requests, such as retries, against the next holder's acquire.
async fn race_with_the_next_holder(subject: &Subject<impl LockStore>, late: Late) -> Verdict {
    let Subject { first, second, key, .. } = subject;
    let end = Instant::now() + DURATION;
    for _ in (0..MAX_ROUNDS).take_while(|_| Instant::now() < end) {
        let sent = Instant::now();
        let (former, _) = first.acquire(key, LONG_TTL).await?;
        let round_trip = sent.elapsed();
        let token = new_token();
        let stagger = || sleep(round_trip.mul_f64(fastrand::f64() * 2.0));
        let late_request = async |_| {
            stagger().await;
            match late {
                Late::Release => first.release(key, &former).await,
                Late::Renew(ttl) => first.renew(key, &former, ttl).await,
            }
        };
        let next_holder = async |_| {
            stagger().await;
            second.try_acquire(key, &token, LONG_TTL).await
        };
        let (.., grants) = tokio::try_join!(
            async {
                stagger().await;
                first.release(key, &former).await
            },
            try_join_all((0..RACERS).map(late_request)),
            try_join_all((0..RACERS).map(next_holder)),
        )?;
        if grants.iter().any(Option::is_some) {
            sleep(Duration::from_millis(5)).await;
            let message = "a late call by the previous holder freed or shortened the new holder's lock; make the \
                token check and the write one atomic operation";
            first.ensure_refused(key, message).await?;
            let reply = second.release(key, &token).await?;
            expect(reply, Ownership::Held, "`release` by the new holder")?;
        }
    }
    Ok(())
}

pub(super) async fn fencing_tokens_follow_the_order_of_holders(subject: &Subject<impl LockStore>) -> Verdict {
    let key = &subject.key;
    let last = Mutex::new(None);
    let end = Instant::now() + DURATION;
    let contend = async |number| {
        let client = subject.client(number);
        for _ in (0..MAX_ROUNDS).take_while(|_| Instant::now() < end) {
            let token = new_token();
            let sent = Instant::now();
            if let Some(fence) = client.try_acquire(key, &token, LONG_TTL).await? {
                let earlier = last.lock().replace(fence);
                if let Some(earlier) = earlier {
                    ensure_larger(earlier, fence, "a release under contention")?;
                }
                client.release_held(key, &token).await?;
            }
            sleep(sent.elapsed().mul_f64(fastrand::f64())).await;
        }
        Verdict::Ok(())
    };
    try_join_all((0..RACERS).map(contend)).await?;
    let is_granted = last.lock().is_some();
    let message = "the lock was free, but all concurrent `try_acquire` calls returned `None`";
    ensure(is_granted, message)
}
