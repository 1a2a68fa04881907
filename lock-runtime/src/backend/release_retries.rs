//! Retries releases in the background until a server confirms them.

use std::iter::{once, repeat};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use super::claim::Claim;
use super::error::{Applied, BackendError, BackendErrorKind, BackendResult, runtime_ended};
use super::released_claims::ReleasedClaims;
use super::replies::{BackendFuture, REPLY_TIMEOUT, Released};
use super::requests::AfterRelease;
use crate::background::backoff::doubling_delays;
use crate::background::clock::BootInstant;
use crate::background::runtime::{BackgroundRuntime, RuntimeRef};
use crate::background::thread_exit;

/// How long a caller waits for the result of its release. It waits longer if the server is known to
/// be slow.
const RESULT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// How long to keep resending a release after the server has confirmed it. An acquire whose reply
/// never came may still be on its way, and would take the lock again if it arrived after the
/// release. Must exceed the 5 s for which TCP retransmits that acquire (`TCP_USER_TIMEOUT`).
pub(super) const LATE_REQUEST_PERIOD: Duration = Duration::from_secs(10);
/// The longest time to retry a release whose requests time out. The server may be hanging, and when
/// it resumes, it may still run the acquire that this release must undo.
const MAX_HANG: Duration = Duration::from_secs(5 * 60);
/// Limits concurrent retries, because a burst would keep a slow server overloaded.
const MAX_RETRIES_IN_FLIGHT: usize = 256;

#[derive(Clone, Default)]
pub(crate) struct ReleaseRetries(Arc<RetriesShared>);

#[derive(Default)]
struct RetriesShared {
    runtime: RuntimeRef,
    tasks: TaskTracker,
    /// Cancelled shortly before the manager's shutdown ends. Each retry task then sends its release
    /// one last time and exits.
    last_call: CancellationToken,
    claims: Arc<ReleasedClaims>,
    retry_permits: RetryPermits,
}

/// The lock that a release is retried for.
#[derive(Clone, Copy)]
pub(super) struct Target {
    ttl: Duration,
    token: Option<Uuid>,
}

impl Target {
    pub(super) fn of(claim: &Claim, ttl: Duration) -> Self {
        let token = Some(claim.value.token);
        Self { ttl, token }
    }

    /// For a lock whose owner token no refusal names.
    pub(super) const fn anonymous(ttl: Duration) -> Self {
        Self { ttl, token: None }
    }
}

struct RetryPermits(Semaphore);

impl Default for RetryPermits {
    fn default() -> Self {
        Self(Semaphore::new(MAX_RETRIES_IN_FLIGHT))
    }
}

/// Whether a release is sent for the first time. Only retries count against
/// [`MAX_RETRIES_IN_FLIGHT`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Try {
    First,
    Retry,
}

/// Whether an unanswered acquire may reach the server after the release, and take the lock again.
pub(super) enum LateRequest {
    None,
    Possible,
    /// A release was already sent after the acquire, and this future is its reply. If that release
    /// succeeds, the acquire can no longer arrive late. If it fails, this is like `Possible`.
    Before(BackendFuture<'static, Released>),
}

/// A function that sends one release request. Its `Duration` parameter is the timeout for the
/// reply.
pub(super) trait SendRelease:
    Fn(AfterRelease, Duration) -> BackendFuture<'static, Released> + Send + Sync + 'static
{
}

impl<F> SendRelease for F where F: Fn(AfterRelease, Duration) -> BackendFuture<'static, Released> + Send + Sync + 'static
{}

impl ReleaseRetries {
    pub(super) fn new(runtime: RuntimeRef) -> Self {
        Self(Arc::new(RetriesShared {
            runtime,
            ..RetriesShared::default()
        }))
    }

    /// Sets the runtime on which releases are retried. The backend shares the `RuntimeRef` that it
    /// passed to `new`, so this also sets the runtime for its connections and timers.
    pub(crate) fn start(&self, runtime: &Arc<BackgroundRuntime>) {
        self.0.runtime.set(runtime);
    }

    /// Releases a lock and returns the server's reply. If that fails, returns the error and retries
    /// in the background until the lock's ttl has elapsed.
    pub(super) async fn release(
        &self,
        after: AfterRelease,
        target: Target,
        send: impl SendRelease,
    ) -> BackendResult<Released> {
        let released = self.release_now(after, &send).await;
        released.map_err(|(failure, after)| self.release_later(failure, after, target, send))
    }

    /// Retries a failed release in the background. Returns `failure` unchanged.
    pub(super) fn release_later(
        &self,
        failure: BackendError,
        after: AfterRelease,
        target: Target,
        send: impl SendRelease,
    ) -> BackendError {
        if let Some(runtime) = self.0.runtime.get() {
            self.repeat(&runtime, Try::Retry, after, target, Duration::ZERO, send);
        }
        failure
    }

    /// Releases a lock, and retries briefly on errors. On failure, returns the error and `after`,
    /// with the elapsed time subtracted from its delay. Pass both to
    /// [`release_later`](Self::release_later) to keep retrying in the background.
    pub(super) async fn release_now<F: Future<Output = BackendResult<Released>>>(
        &self,
        after: AfterRelease,
        mut send: impl FnMut(AfterRelease, Duration) -> F,
    ) -> Result<Released, (BackendError, AfterRelease)> {
        let Some(runtime) = self.0.runtime.get() else {
            return Err((runtime_ended(), after));
        };
        let clock = runtime.clock;
        let started = clock.now();
        let longest = runtime.latency.at_least(RESULT_TIMEOUT);
        let mut elapsed = Duration::ZERO;
        let mut maybe_released = false;
        loop {
            let failure = match send(after.later(elapsed), longest.saturating_sub(elapsed)).await {
                // An earlier request whose reply was lost may have released the lock. This reply
                // would then wrongly report the lock as lost.
                Ok(Released::Missing | Released::Taken) if maybe_released => return Ok(Released::Unconfirmed),
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            maybe_released |= failure.applied == Applied::Unknown;
            elapsed = clock.now().since(started);
            if elapsed > longest * 3 / 4 || failure.kind != BackendErrorKind::Transient || runtime.is_stopped() {
                return Err((failure, after.later(elapsed)));
            }
            runtime.sleep(RETRY_DELAY).await;
            elapsed = clock.now().since(started);
        }
    }

    /// Releases, in the background, a claim whose acquire was cancelled or failed but may have
    /// taken the lock.
    pub(super) fn give_up(&self, target: Target, late: LateRequest, send: impl SendRelease) {
        let Some(runtime) = self.0.runtime.get() else {
            return;
        };
        let retries = self.clone();
        let background = Arc::clone(&runtime);
        let repeat = move |next, resend_for| {
            retries.repeat(&background, next, AfterRelease::Nothing, target, resend_for, send);
        };
        let first = match late {
            LateRequest::None => return repeat(Try::First, Duration::ZERO),
            LateRequest::Possible => return repeat(Try::First, LATE_REQUEST_PERIOD),
            LateRequest::Before(first) => first,
        };
        let in_progress = thread_exit::begin_release();
        let task = async move {
            if first.await.is_err() {
                repeat(Try::Retry, LATE_REQUEST_PERIOD);
            }
            drop(in_progress);
        };
        runtime.spawn(self.0.tasks.track_future(task));
    }

    /// Retries a release in the background until the server replies or the lock's ttl elapses.
    ///
    /// Pass a non-zero `resend_for` if a delayed acquire may still take the lock after the release.
    /// This has two effects:
    ///
    /// - After the first reply, the release is resent for up to `resend_for`.
    /// - Before the first reply, each timeout can extend the retries beyond the ttl, because a
    ///   hanging server may still run the acquire when it resumes.
    fn repeat(
        &self,
        runtime: &Arc<BackgroundRuntime>,
        first: Try,
        after: AfterRelease,
        target: Target,
        resend_for: Duration,
        send: impl SendRelease,
    ) {
        debug_assert!(
            resend_for.is_zero() || after == AfterRelease::Nothing,
            "a release that undoes a late acquire must free the lock"
        );
        let retries = self.clone();
        // This guard delays the calling thread's exit until the release has been tried once.
        // Otherwise, returning from `main` could end the process with the lock still held.
        let mut in_progress = Some(thread_exit::begin_release());
        let clock = runtime.clock;
        let mut plan = Plan::new(clock.now(), target.ttl, resend_for);
        let free_at = match after {
            AfterRelease::Nothing => plan.started,
            AfterRelease::TakenFor(time) => plan.started.plus(time),
        };
        let retry = target
            .token
            .map(|token| self.0.claims.begin_retry(token, free_at, clock));
        let task = async move {
            let last_call = &retries.0.last_call;
            let tries = once(first).chain(repeat(Try::Retry));
            for (kind, delay) in tries.zip(doubling_delays()) {
                let permit = match kind {
                    Try::First => None,
                    Try::Retry => last_call.run_until_cancelled(retries.0.retry_permits.0.acquire()).await,
                };
                // Read `is_last` before the send, not after it. If a shutdown cancels `last_call`
                // during this send, the loop then still makes one more attempt.
                let is_last = last_call.is_cancelled();
                let sent = clock.now();
                let after = after.later(sent.since(plan.started));
                let reply = send(after, REPLY_TIMEOUT).await;
                drop(permit);
                drop(in_progress.take());
                let now = clock.now();
                plan = plan.after_reply(is_confirmed(&reply) && !after.needs_release(), sent, now);
                if is_last || now >= plan.deadline {
                    return;
                }
                let delay = last_call.run_until_cancelled(clock.sleep_until(now.plus(delay)));
                if let Some(retry) = &retry {
                    select(pin!(delay), pin!(retry.hurried.notified())).await;
                } else {
                    delay.await;
                }
            }
        };
        runtime.spawn(self.0.tasks.track_future(task));
    }

    /// Returns the tracker of everything that a shutdown waits for.
    pub(crate) fn tasks(&self) -> &TaskTracker {
        &self.0.tasks
    }

    pub(crate) fn claims(&self) -> &Arc<ReleasedClaims> {
        &self.0.claims
    }

    /// Cuts the retries short, because a shutdown is about to end: each release is sent one last
    /// time.
    pub(crate) fn last_call(&self) {
        self.0.last_call.cancel();
    }
}

/// For how long a release is repeated.
#[derive(Clone, Copy)]
struct Plan {
    started: BootInstant,
    deadline: BootInstant,
    /// Zero unless an acquire may still be on its way.
    resend_for: Duration,
    has_been_confirmed: bool,
}

impl Plan {
    fn new(started: BootInstant, ttl: Duration, resend_for: Duration) -> Self {
        Self {
            started,
            deadline: started.plus(ttl),
            resend_for,
            has_been_confirmed: false,
        }
    }

    fn after_reply(self, is_confirmed: bool, sent: BootInstant, now: BootInstant) -> Self {
        if self.has_been_confirmed {
            return self;
        }
        let may_hang = now.since(sent) >= RESULT_TIMEOUT;
        let deadline = if is_confirmed {
            self.deadline.min(now.plus(self.resend_for))
        } else if may_hang && !self.resend_for.is_zero() {
            // The server could run the acquire when it resumes, so the retries must outlast that.
            let after_late_acquire = now.plus(LATE_REQUEST_PERIOD).min(self.started.plus(MAX_HANG));
            self.deadline.max(after_late_acquire)
        } else {
            self.deadline
        };
        Self {
            deadline,
            has_been_confirmed: is_confirmed,
            ..self
        }
    }
}

/// A Redis key of another type holds no lock, so that error confirms a release too.
fn is_confirmed(reply: &BackendResult<Released>) -> bool {
    match reply {
        Ok(_) => true,
        Err(failure) => failure.kind == BackendErrorKind::WrongType,
    }
}

impl AfterRelease {
    /// After an outage, this request may be applied late, or before a renewal that has waited for
    /// the server too. Either would prolong a short hold, so a plain release must end that.
    fn needs_release(self) -> bool {
        matches!(self, Self::TakenFor(remaining) if remaining < LATE_REQUEST_PERIOD)
    }

    /// Subtracts the elapsed `time` from how long the lock must stay held.
    fn later(self, time: Duration) -> Self {
        match self {
            Self::TakenFor(remaining) if remaining > time => Self::TakenFor(remaining - time),
            Self::TakenFor(_) | Self::Nothing => Self::Nothing,
        }
    }
}

#[cfg(test)]
mod tests {
    //! The timing of release retries, on a paused clock.

    use std::collections::VecDeque;

    use tokio::runtime::Handle;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::background::runtime::Deadline;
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

    fn retries() -> (Arc<BackgroundRuntime>, ReleaseRetries) {
        let runtime = Arc::new(BackgroundRuntime::on_caller_runtime(Handle::current()));
        let reference = RuntimeRef::default();
        reference.set(&runtime);
        (runtime, ReleaseRetries::new(reference))
    }

    async fn finish(retries: &ReleaseRetries) {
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
    async fn release_retries_outlast_ttl_only_while_server_hangs() {
        let hangs = (4_000, Err(Applied::No));
        let refuses = (0, Err(Applied::No));
        // The server resumes after 30 requests, or never.
        for (failure, failures, last_second) in [(hangs, 30, 146..160), (hangs, 999, 295..305), (refuses, 999, 60..62)]
        {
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
            let token = Some(Uuid::from_u128(token));
            retries.give_up(Target { token, ..TARGET }, LateRequest::None, send);
            sent
        };
        let releases = [1, 1, 2].map(give_up);
        sleep(ms(800)).await;
        let holder = format!("{} owner", Uuid::from_u128(1));
        assert!(retries.claims().hurry(&holder, runtime.clock.now()));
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
}
