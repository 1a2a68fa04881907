//! The timing of release retries, on a paused clock.

use std::collections::VecDeque;

use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::*;
use crate::background::runtime::Deadline;
use crate::holder::StoredLock;
use crate::manager::mock_backend::claim;
use crate::sync::Mutex;

const TARGET: Target = Target::anonymous(Duration::from_secs(60));
/// A time after which all background tasks have ended.
const LONG: Duration = Duration::from_secs(100);

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A scripted reply: its delay in milliseconds, and its result.
type Reply = (u64, Result<Released, Applied>);
/// The time of each request in milliseconds, rounded down to tens, and its `AfterRelease`.
type Sent = Arc<Mutex<Vec<(u64, AfterRelease)>>>;

fn failure(applied: Applied) -> BackendError {
    BackendError {
        applied,
        kind: BackendErrorKind::Transient,
        ..runtime_ended()
    }
}

fn server(replies: impl IntoIterator<Item = Reply>) -> (Sent, impl SendRelease) {
    let began = Instant::now();
    let sent = Sent::default();
    let record = Arc::clone(&sent);
    let replies = Mutex::new(replies.into_iter().collect::<VecDeque<_>>());
    let send = move |after, timeout| {
        let at = u64::try_from(began.elapsed().as_millis()).unwrap() / 10 * 10;
        record.lock().push((at, after));
        let reply = replies.lock().pop_front();
        Box::pin(async move {
            match reply {
                Some((delay, reply)) if ms(delay) < timeout => {
                    sleep(ms(delay)).await;
                    reply.map_err(failure)
                }
                _ => {
                    sleep(timeout).await;
                    Err(failure(Applied::Unknown))
                }
            }
        }) as BackendFuture<'static, Released>
    };
    (sent, send)
}

fn times(sent: &Sent) -> Vec<u64> {
    sent.lock().iter().map(|(at, _)| *at).collect()
}

fn retries() -> (Arc<BackgroundRuntime>, Outbox) {
    let runtime = Arc::new(BackgroundRuntime::on_caller_runtime(Handle::current()));
    let reference = RuntimeRef::default();
    reference.set(&runtime);
    (runtime, Outbox::new(reference))
}

async fn finish(retries: &Outbox) {
    retries.tasks().close();
    retries.tasks().wait().await;
}

#[tokio::test(start_paused = true)]
async fn release_is_retried_until_reply_or_end_of_ttl() {
    let unsent = || (0, Err(Applied::No));
    let done = (0, Ok(Released::Done));
    for (replies, is_ok, expected) in [
        (vec![done], true, vec![0]),
        (vec![unsent(), done], true, vec![0, 10]),
        // The caller's timeout has almost elapsed.
        (
            vec![(400, Err(Applied::No)), (400, Err(Applied::No)), done],
            false,
            vec![0, 410, 810],
        ),
        (vec![], false, vec![0, 1_000, 5_550]),
    ] {
        let (_runtime, retries) = retries();
        let (sent, send) = server(replies);
        let target = Target::anonymous(ms(5_000));
        let reply = retries.release(AfterRelease::Nothing, target, send).await;
        assert_eq!(reply.is_ok(), is_ok, "{reply:?}");
        finish(&retries).await;
        assert_eq!(times(&sent), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn no_retry_after_runtime_stops() {
    let (runtime, retries) = retries();
    runtime.stop();
    let (sent, send) = server([(0, Err(Applied::No)), (0, Err(Applied::No))]);
    retries.release(AfterRelease::Nothing, TARGET, send).await.unwrap_err();
    assert_eq!(times(&sent), [0]);
    assert_eq!(Deadline::after(&runtime, LONG).left(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn retried_release_is_unconfirmed_if_first_may_have_applied() {
    for found in [Released::Missing, Released::Taken] {
        for (lost, expected) in [(Applied::Unknown, Released::Unconfirmed), (Applied::No, found)] {
            let (_runtime, retries) = retries();
            let (_, send) = server([(5, Err(lost)), (0, Ok(found))]);
            let reply = retries.release(AfterRelease::Nothing, TARGET, send).await;
            assert_eq!(reply.unwrap(), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retried_release_keeps_lock_taken_only_for_remaining_time() {
    let (_runtime, retries) = retries();
    let (sent, send) = server([(490, Err(Applied::No)), (0, Ok(Released::Done))]);
    retries
        .release(AfterRelease::TakenFor(ms(2_000)), TARGET, send)
        .await
        .unwrap();
    let left = [ms(2_000), ms(1_500)].map(AfterRelease::TakenFor);
    assert_eq!(sent.lock().iter().map(|(_, after)| *after).collect::<Vec<_>>(), left);
}

#[tokio::test(start_paused = true)]
async fn short_hold_ends_with_plain_release_after_failure() {
    for (hold, last) in [
        (2_000, AfterRelease::Nothing),
        (30_000, AfterRelease::TakenFor(ms(29_200))),
    ] {
        let (_runtime, retries) = retries();
        let (sent, send) = server(once((800, Err(Applied::No))).chain([(0, Ok(Released::Done)); 9]));
        let hold = AfterRelease::TakenFor(ms(hold));
        retries.release(hold, TARGET, send).await.unwrap_err();
        finish(&retries).await;
        assert_eq!(sent.lock().last().unwrap().1, last);
    }
}

#[tokio::test(start_paused = true)]
async fn release_is_resent_while_acquire_may_still_arrive() {
    let behind = |reply: BackendResult<Released>| LateRequest::Before(Box::pin(std::future::ready(reply)));
    for (late, last) in [
        (LateRequest::None, Some(0)),
        (LateRequest::Possible, Some(10_550)),
        (behind(Ok(Released::Missing)), None),
        (behind(Err(failure(Applied::Unknown))), Some(10_550)),
    ] {
        let (_runtime, retries) = retries();
        let (sent, send) = server((0..40).map(|_| (0, Ok(Released::Missing))));
        retries.give_up(TARGET, late, send);
        sleep(LONG).await;
        assert_eq!(times(&sent).last().copied(), last);
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_acquire_is_no_conflict_until_its_release_has_ended() {
    let (runtime, retries) = retries();
    let cancelled = claim("cancelled");
    let release = async {
        sleep(ms(100)).await;
        Ok(Released::Done)
    };
    let (_, send) = server([]);
    let late = LateRequest::Before(Box::pin(release));
    retries.give_up(Target::of(&cancelled, TARGET.ttl), late, send);
    let refuse_next_call = || {
        let holders = [StoredLock::new(cancelled.value.text(), None)];
        let entries = retries.entries();
        let mut prior_releases = entries.prior_releases(&cancelled.keys);
        entries.record_refusal(&cancelled.keys, &holders, &mut prior_releases, runtime.clock.now())
    };
    sleep(ms(50)).await;
    assert_eq!(refuse_next_call(), Some(entries::OwnReleaseStatus::Unconfirmed));
    finish(&retries).await;
    assert_eq!(refuse_next_call(), None);
}

#[tokio::test(start_paused = true)]
async fn release_retries_outlast_ttl_only_while_server_hangs() {
    let hangs = (4_000, Err(Applied::No));
    let refuses = (0, Err(Applied::No));
    // The server resumes after 30 requests, or never.
    for (failure, failures, last_second) in [(hangs, 30, 146..160), (hangs, 999, 295..305), (refuses, 999, 60..62)] {
        let (_runtime, retries) = retries();
        let replies = std::iter::repeat_n(failure, failures).chain([(0, Ok(Released::Done)); 20]);
        let (sent, send) = server(replies);
        retries.give_up(TARGET, LateRequest::Possible, send);
        sleep(MAX_HANG * 2).await;
        let last = times(&sent).last().unwrap() / 1_000;
        assert!(last_second.contains(&last), "{last} is not in {last_second:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_sends_each_pending_release_once_more() {
    let (_runtime, retries) = retries();
    let (sent, send) = server((0..40).map(|_| (0, Ok(Released::Missing))));
    retries.give_up(TARGET, LateRequest::Possible, send);
    let finished = finish(&retries);
    tokio::pin!(finished);
    assert!(tokio::time::timeout(ms(2_000), &mut finished).await.is_err());
    retries.last_call();
    finished.await;
    assert_eq!(times(&sent), [0, 50, 150, 350, 750, 1_550, 2_000]);
}

#[tokio::test(start_paused = true)]
async fn hurry_retries_the_releases_of_one_claim() {
    let (runtime, retries) = retries();
    let give_up = |token| {
        let (sent, send) = server([(0, Err(Applied::No)); 5].into_iter().chain([(0, Ok(Released::Done))]));
        retries.give_up(Target::of(&claim(token), TARGET.ttl), LateRequest::None, send);
        sent
    };
    let releases = ["a", "a", "b"].map(give_up);
    sleep(ms(800)).await;
    let Claim { keys, value, .. } = claim("a");
    let holders = [StoredLock::new(value.text(), None)];
    let entries = retries.entries();
    let stage = entries.record_refusal(&keys, &holders, &mut entries.prior_releases(&keys), runtime.clock.now());
    assert_eq!(stage, Some(entries::OwnReleaseStatus::Retried));
    finish(&retries).await;
    assert_eq!(releases.map(|sent| times(&sent)[5]), [800, 800, 1_550]);
}

#[tokio::test(start_paused = true)]
async fn concurrency_limit_applies_only_to_retried_releases() {
    let (_runtime, retries) = retries();
    let give_up = |_| {
        let (sent, send) = server([(0, Err(Applied::No))]);
        retries.give_up(TARGET, LateRequest::None, send);
        sent
    };
    let requests = |all: &[Sent]| all.iter().map(|sent| times(sent).len()).sum::<usize>();
    let crowd: Vec<_> = (0..1_000).map(give_up).collect();
    sleep(ms(1_000)).await;
    let late = give_up(0);
    sleep(ms(1_000)).await;
    assert_eq!(
        (requests(&crowd), requests(&[late])),
        (1_000 + MAX_RETRIES_IN_FLIGHT, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn releases_do_not_pile_up_while_server_hangs() {
    const PER_SECOND: usize = 200;
    const TTL_SECONDS: usize = 30;
    let (_runtime, retries) = retries();
    for _ in 0..120 {
        for _ in 0..PER_SECOND {
            let (_, send) = server([]);
            retries.give_up(Target::anonymous(ms(30_000)), LateRequest::Possible, send);
        }
        sleep(ms(1_000)).await;
    }
    // A release that gets a permit just before its deadline lasts for one more attempt.
    let limit = PER_SECOND * TTL_SECONDS + 4 * MAX_RETRIES_IN_FLIGHT;
    let pending = retries.tasks().len();
    assert!((PER_SECOND * (TTL_SECONDS - 1)..=limit).contains(&pending), "{pending}");
}
