//! Ends a lease in one of three ways: a hand-off to the next waiter of this process, a release on
//! the server, or a release that also stores the body's result. Also releases the claims of calls
//! that have given up. The backend retries a release that fails.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use tokio_util::sync::CancellationToken;

use crate::backend::{AfterRelease, Claim, Release, task_stopped};
use crate::background::task::Task;
use crate::key::Keys;
use crate::lease::active_leases::{ActiveLeases, Begin};
use crate::lease::posted::Postable;
use crate::lease::release_each::{EachWritten, release_each};
pub(crate) use crate::lease::releasing::ReleaseOutcome;
use crate::lease::releasing::{Releasing, Tracked, claim_to_release};
use crate::lease::second_release::SecondRelease;
use crate::lease::state::{Ending, LeaseInner};
#[cfg(feature = "once")]
use crate::lease::store_result::{Afterwards, store_result};
use crate::options::Caller;
use crate::telemetry::metrics::HoldEnd;

/// How long a caller waits for its release.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Until {
    Answered,
    /// Wait until the release is written to the socket. If the lock could stay held for its ttl
    /// without a second request, wait for the reply instead.
    Written,
}

/// A running or finished release. It continues even if this value is dropped or never polled.
pub(crate) struct PendingRelease {
    task: Task<ReleaseOutcome>,
    /// `None` if the caller waits for the reply.
    written: Option<EachWritten>,
}

impl PendingRelease {
    fn handed_off() -> Self {
        Self::until_answered(Task::Done(ready(ReleaseOutcome::Released)))
    }

    fn until_answered(task: Task<ReleaseOutcome>) -> Self {
        Self { task, written: None }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self.task, Task::Done(_))
    }
}

/// Waits for the release. The limit is one second, unless the server is known to be slower. Caching
/// a result can add one ttl, and the wait for its turn. Cancel safe.
impl Future for PendingRelease {
    type Output = ReleaseOutcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<ReleaseOutcome> {
        if let Some(written) = &self.written
            && written.poll(context).is_ready()
        {
            return Poll::Ready(ReleaseOutcome::Released);
        }
        let outcome = self.task.poll_unpin(context);
        outcome.map(|outcome| outcome.unwrap_or_else(|| ReleaseOutcome::Failed(task_stopped())))
    }
}

impl ActiveLeases {
    /// Releases the lease or hands it off to the next waiter. Returns `None` if it was already
    /// released.
    pub(crate) fn release(
        self: &Arc<Self>,
        lease: &Arc<LeaseInner>,
        end: HoldEnd,
        until: Until,
    ) -> Option<PendingRelease> {
        let ending = lease.start_release()?;
        // If a lock passes quickly, the calls of an overload give up in their bodies instead.
        if end == HoldEnd::Cancelled
            && let Some(local_position) = lease.local_position
        {
            self.waiters.abandon_position(lease, local_position);
        }
        // The next waiter must not get a lock that may no longer exist, and only the server can
        // make it wait for a tied transaction.
        let may_hand_off = ending.lost.is_none()
            && lease.options.hold_at_least.is_none()
            && ending.kept_until.is_none()
            && !self.context.is_closed_to(Caller::Outside)
            && !ending.is_tied
            && !self.timer.may_be_lost(lease);
        let is_handed_off = match &lease.hand_offs {
            Some(budget) => may_hand_off && self.waiters.hand_off(lease, budget),
            None => false,
        };
        let pending = if is_handed_off {
            PendingRelease::handed_off()
        } else {
            start_on_server(self, lease, ending, until)
        };
        if lease.is_released() {
            self.timer.remove(lease);
        }
        lease.release_started();
        lease.metrics.released(|| ending.held_for, end, ending.lost);
        // Log last, so that a panic in the tracing subscriber cannot prevent the release.
        lease.telemetry.released(lease.key(), || ending.held_for, ending.lost);
        Some(pending)
    }
}

/// Starts the release of a lease after its last handle has ended, and caches its result if it has
/// one.
fn start_on_server(
    leases: &Arc<ActiveLeases>,
    lease: &Arc<LeaseInner>,
    ending: Ending,
    until: Until,
) -> PendingRelease {
    let has_waiters = leases.context.capabilities.is_in_process || leases.waiters.has_queue_for(&lease.claim.keys);
    let begin = if has_waiters { Begin::InOrder } else { Begin::Here };
    #[cfg(feature = "once")]
    if let Some(task) = start_with_result(leases, lease, ending.lost, begin) {
        return PendingRelease::until_answered(task);
    }
    let keys = &lease.claim.keys;
    let written = (until == Until::Written).then(|| EachWritten::new(keys));
    let release = Releasing {
        leases: Arc::clone(leases),
        lease: Arc::clone(lease),
        ending,
        begin,
        written: written.clone(),
        second: ending.kept_until.map(|due| SecondRelease::plan(leases, lease, due)),
        _first_release: lease.first_release.clone().map(CancellationToken::drop_guard),
        _tracked: Tracked::new(leases, keys),
    };
    let task = if begin == Begin::Here && !keys.are_several() {
        let mut request = Release::new(lease.after_release());
        request.written = written.as_ref().and_then(|written| written.of(0));
        let backend = &leases.context.backend;
        let claim = claim_to_release(lease, ending);
        leases.post(release, lease.clock.now(), |post| {
            backend.post_release(&claim, request, post)
        })
    } else {
        leases.start(begin, release.run(None))
    };
    PendingRelease { task, written }
}

/// Releases the locks and queue positions of a claim that never became a lease.
pub(crate) fn give_up(leases: &Arc<ActiveLeases>, claim: Claim, ttl: Duration) {
    let keys = claim.keys.clone();
    let release = {
        let leases = Arc::clone(leases);
        async move {
            // The backend retries a release that fails.
            drop(release_each(&leases, &claim, AfterRelease::Nothing, ttl, Begin::InOrder, None, None).await);
        }
    };
    drop(start_tracked(leases, &keys, Begin::InOrder, release));
}

/// Counts a cancelled acquire as a release until it has `ended`. It begins its cleanup only when
/// the background thread polls it, and a later call could overtake that.
pub(crate) fn after_cancelled(leases: &ActiveLeases, keys: &Keys, ended: impl Future<Output = ()> + Send + 'static) {
    drop(start_tracked(leases, keys, Begin::InOrder, ended));
}

fn start_tracked<T: Send + 'static>(
    leases: &ActiveLeases,
    keys: &Keys,
    begin: Begin,
    release: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    let tracked = Tracked::new(leases, keys);
    leases.start(begin, release.inspect(move |_| drop(tracked)))
}

/// Starts a release that also caches the body's result. Returns `None` if there is no result.
#[cfg(feature = "once")]
fn start_with_result(
    leases: &Arc<ActiveLeases>,
    lease: &Arc<LeaseInner>,
    lost: Option<crate::error::LostReason>,
    begin: Begin,
) -> Option<Task<ReleaseOutcome>> {
    let result = lease.result.get()?.get()?;
    let in_flight = lease.first_release.clone().map(CancellationToken::drop_guard);
    // Count as a held lease, so that a shutdown allows its whole grace period for caching the
    // result.
    let held = lease.context.shutdown.lease_token();
    let storing = Storing::begin(leases, lease);
    let keys = &lease.claim.keys;
    let owned_leases = Arc::clone(leases);
    let lease = Arc::clone(lease);
    Some(start_tracked(leases, keys, begin, async move {
        // A release with a result names no successor, because most waiters only need the result. A
        // waiter without `once` gets its position from its own request.
        drop(owned_leases.waiters.wake(&lease.claim, lease.clock.now()));
        let is_stored = store_result(&lease, &result, Afterwards::Release, &owned_leases.background).await;
        drop(storing);
        if !is_stored {
            let mut claim = lease.claim.clone();
            claim.is_contended = true;
            // The reply cannot show a loss, because an unanswered attempt may have released the
            // lock. The backend retries a release that fails.
            drop(
                release_each(
                    &owned_leases,
                    &claim,
                    lease.after_release(),
                    lease.options.ttl,
                    begin,
                    None,
                    None,
                )
                .await,
            );
        }
        drop(held);
        drop(in_flight);
        ReleaseOutcome::after(lost)
    }))
}

/// Keeps a released lease renewed until it is dropped.
#[cfg(feature = "once")]
struct Storing {
    leases: Arc<ActiveLeases>,
    lease: Arc<LeaseInner>,
    /// Any renewal changes the time of the next event.
    first_event: crate::background::clock::BootInstant,
}

#[cfg(feature = "once")]
impl Storing {
    fn begin(leases: &Arc<ActiveLeases>, lease: &Arc<LeaseInner>) -> Self {
        lease.begin_storing();
        let first_event = lease.next_event();
        leases.timer.update([lease]);
        Self {
            leases: Arc::clone(leases),
            lease: Arc::clone(lease),
            first_event,
        }
    }
}

#[cfg(feature = "once")]
impl Drop for Storing {
    fn drop(&mut self) {
        let was_renewed = self.lease.next_event() != self.first_event;
        self.lease.end_storing();
        self.leases.timer.remove(&self.lease);
        // A renewal may have reached the server after the release, although its reply came first.
        if was_renewed {
            super::renewal::undo_late_renewal(&self.lease, &self.leases.background);
        }
    }
}

/// Caches the body's result without releasing the lease, because a re-entrant guard or a blocking
/// closure still holds it, or a shutdown has released it. Returns `None` if there is no result.
#[cfg(feature = "once")]
pub(super) fn store_result_keeping_lock(leases: &ActiveLeases, lease: &Arc<LeaseInner>) -> Option<PendingRelease> {
    let result = lease.result.get()?.get()?;
    if leases.background.is_stopped() {
        lease.report_not_cached("the manager was shut down before the body returned");
        return None;
    }
    let keys = &lease.claim.keys;
    let lease = Arc::clone(lease);
    let background = Arc::clone(&leases.background);
    let task = start_tracked(leases, keys, Begin::Here, async move {
        let is_stored = store_result(&lease, &result, Afterwards::KeepLock, &background).await;
        // The release must not store the result again: it may have been deleted by then.
        if is_stored && let Some(pending) = lease.result.get() {
            *pending.record.lock() = None;
        }
        ReleaseOutcome::Released
    });
    Some(PendingRelease::until_answered(task))
}

#[cfg(not(feature = "once"))]
pub(super) fn store_result_keeping_lock(_: &ActiveLeases, _: &LeaseInner) -> Option<PendingRelease> {
    None
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use crate::backend::{AfterRelease, Released};
    use crate::lease::handle::LeaseHandle;
    use crate::manager::mock_backend::{AT_ONCE, MockBackend, Request, active_leases, lease, ms};
    use crate::options::CallOptions;

    fn held(options: &CallOptions) -> (std::sync::Arc<MockBackend>, LeaseHandle) {
        let confirms = MockBackend::default().releases([(AT_ONCE, Ok(Released::Done))]);
        let (backend, manager) = confirms.manager();
        (
            backend,
            LeaseHandle::new(lease(&manager, options), active_leases(&manager)),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn last_handle_releases_lease() {
        let (backend, first) = held(&CallOptions::fail());
        let reentered = first.clone();
        drop(first);
        sleep(ms(1)).await;
        assert_eq!(backend.requests(), []);
        drop(reentered);
        sleep(ms(1)).await;
        assert_eq!(backend.requests(), [Request::Release(AfterRelease::Nothing)]);
    }

    #[tokio::test(start_paused = true)]
    async fn hold_at_least_keeps_lock_taken_for_remaining_time() {
        let (backend, handle) = held(&CallOptions::fail().hold_at_least(ms(500)));
        handle.inner().set_used(true);
        sleep(ms(200)).await;
        drop(handle);
        sleep(ms(1)).await;
        assert_eq!(backend.requests(), [Request::Release(AfterRelease::TakenFor(ms(300)))]);
    }

    #[tokio::test(start_paused = true)]
    async fn release_looks_for_waiters_after_long_hold() {
        for (hold, is_contended) in [(ms(99), false), (ms(100), true)] {
            let (backend, handle) = held(&CallOptions::fail());
            sleep(hold).await;
            drop(handle);
            sleep(ms(1)).await;
            assert_eq!(*backend.released_as_contended.lock().unwrap(), [is_contended]);
        }
    }
}
