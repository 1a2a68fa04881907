//! Releases a lease. The backend retries a failed release.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::unconstrained;
use tokio_util::sync::CancellationToken;

use crate::backend::{AfterRelease, BackendError, BackendFuture, Claim, Released, runtime_ended};
use crate::background::join_all::join_all;
use crate::background::latency::STALL_TIMEOUT;
use crate::background::runtime::{BackgroundRuntime, RunToEnd};
use crate::context::ManagerContext;
use crate::error::LostReason;
use crate::lease::state::LeaseInner;

/// A lock held for this long is likely to have waiters.
const LONG_HOLD: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) enum ReleaseOutcome {
    /// The release succeeded. The lock is now free, or stays held until `hold_at_least` has
    /// elapsed.
    Released,
    /// The lease was already lost.
    Lost(LostReason),
    /// The release is not confirmed yet. The backend retries it in the background.
    Failed(BackendError),
}

/// A running or finished release. If the caller drops it, the release continues in the background.
pub(crate) enum PendingRelease {
    Done(ReleaseOutcome),
    Running(RunToEnd<ReleaseOutcome>),
}

impl PendingRelease {
    /// Waits until the release finishes. The wait is limited to one second, or to one second plus
    /// one ttl if a result is being cached. Cancel safe.
    pub(crate) async fn wait(self) -> ReleaseOutcome {
        match self {
            Self::Done(outcome) => outcome,
            // Opt out of tokio's cooperative budget. Under a `block_on` inside a tokio task, the
            // budget is never refilled, so the release could hang.
            Self::Running(release) => unconstrained(release).await,
        }
    }
}

/// Starts the release of a lease after its last handle has ended. `lost` is the reason if the lease
/// was already lost.
pub(crate) fn start(
    lease: &Arc<LeaseInner>,
    background: &Arc<BackgroundRuntime>,
    lost: Option<LostReason>,
) -> PendingRelease {
    let token = lease.context.releases.token();
    let is_awaited = lease.context.hand_off
        && release_confirmed(lease).is_some()
        && lease
            .hand_offs
            .as_ref()
            .is_some_and(|budget| !budget.follows_other_process);
    let (releases, lease, owned) = (&lease.context.releases, Arc::clone(lease), Arc::clone(background));
    let release = async move {
        let outcome = release(&lease, &owned, lost).await;
        drop(token);
        outcome
    };
    if !is_awaited {
        return PendingRelease::Running(RunToEnd::new(background, releases, release));
    }
    // The release probably passes the lock to this process, whose acquire task then waits for this
    // reply. Read it on that task's thread, which saves two thread switches. When another process
    // is next, nobody waits for the reply, and the switch to that thread only delays the request.
    let (sender, outcome) = oneshot::channel();
    drop(RunToEnd::new(background, releases, async {
        drop(sender.send(release.await))
    }));
    let outcome = async {
        outcome
            .await
            .unwrap_or_else(|_| ReleaseOutcome::Failed(runtime_ended()))
    };
    PendingRelease::Running(RunToEnd::new(background, releases, outcome))
}

/// Like [`start`], but also caches the body's result. Returns `None` if there is no result to
/// cache.
#[cfg(feature = "once")]
pub(crate) fn start_with_result(
    lease: &Arc<LeaseInner>,
    background: &Arc<BackgroundRuntime>,
    lost: Option<LostReason>,
) -> Option<PendingRelease> {
    let pending = lease.result.get()?;
    let (result, released) = (pending.get()?, pending.released.clone().drop_guard());
    // Take a token from `held_leases` as well as from `releases`. A shutdown waits for
    // `held_leases` during its whole grace period, but only briefly for `releases`. The extra token
    // gives the result more time to be cached.
    let tokens = [&lease.context.held_leases, &lease.context.releases].map(|tracker| tracker.token());
    let (releases, lease, owned) = (&lease.context.releases, Arc::clone(lease), Arc::clone(background));
    let release = async move {
        let stored = match lost {
            None => store_result(&lease, &result, true, &owned).await,
            Some(_) => Ok(false),
        };
        let outcome = if let Ok(true) = stored {
            ReleaseOutcome::Released
        } else {
            let reason = stored.map_or_else(|failure| failure.reason, |_| "the lease was already lost".to_owned());
            lease.telemetry.not_cached(lease.key(), &reason);
            release(&lease, &owned, lost).await
        };
        drop((tokens, released));
        outcome
    };
    Some(PendingRelease::Running(RunToEnd::new(background, releases, release)))
}

/// Caches the body's result without releasing the lease, which a re-entrant guard still holds.
/// Returns `None` if there is no result.
#[cfg(feature = "once")]
pub(crate) fn start_storing(lease: &Arc<LeaseInner>, background: &Arc<BackgroundRuntime>) -> Option<PendingRelease> {
    let result = lease.result.get()?.get()?;
    let (releases, lease, owned) = (&lease.context.releases, Arc::clone(lease), Arc::clone(background));
    let store = async move {
        // Ignore a failure here: the final release stores the result again, and reports failures.
        drop(store_result(&lease, &result, false, &owned).await);
        ReleaseOutcome::Released
    };
    Some(PendingRelease::Running(RunToEnd::new(background, releases, store)))
}

#[cfg(not(feature = "once"))]
pub(crate) fn start_storing(_: &LeaseInner, _: &BackgroundRuntime) -> Option<PendingRelease> {
    None
}

#[cfg(not(feature = "once"))]
pub(crate) fn start_with_result(
    _: &LeaseInner,
    _: &BackgroundRuntime,
    _: Option<LostReason>,
) -> Option<PendingRelease> {
    None
}

/// Caches the result, and releases the lock in the same request if `must_release` is set. Retries
/// for up to one ttl, and keeps the lock in the meantime. Returns whether the result was stored.
#[cfg(feature = "once")]
async fn store_result(
    lease: &LeaseInner,
    result: &crate::cached_result::NewResult,
    must_release: bool,
    background: &Arc<BackgroundRuntime>,
) -> Result<bool, BackendError> {
    let (backend, claim, ttl) = (&lease.context.backend, &*claim_to_release(lease), lease.options.ttl);
    let Some(results) = &lease.context.capabilities.results else {
        return Ok(false);
    };
    let deadline = crate::background::runtime::Deadline::after(background, ttl);
    let timeout = || deadline.left().min(crate::backend::REPLY_TIMEOUT);
    crate::backend::retry_transient(&deadline, || async {
        let release = must_release.then(|| after_release(lease));
        let stored = results.store(claim, result, release, ttl, timeout()).await;
        if stored.is_err() && lease.options.renew_every.is_some() {
            // Renew the lease, so that the lock does not expire while storing the result is
            // retried. This works even if storing failed because the server is out of memory.
            // Ignore the renewal's reply: if the lock is lost, the next `store` detects that.
            drop(backend.renew(&[(claim, ttl)], timeout()).await);
        }
        stored
    })
    .await
}

/// Returns the claim to release. Sets `is_contended` if the holder is a leader or has held the lock
/// for at least `LONG_HOLD`, because such a lock probably has waiters. The Redis backend then skips
/// its conditional delete, which fails if anyone waits.
fn claim_to_release(lease: &LeaseInner) -> Cow<'_, Claim> {
    let mut claim = Cow::Borrowed(&lease.claim);
    if !claim.is_contended && (lease.options.is_leader || lease.held_until_release() >= LONG_HOLD) {
        claim.to_mut().is_contended = true;
    }
    claim
}

fn after_release(lease: &LeaseInner) -> AfterRelease {
    lease
        .remaining_min_hold()
        .map_or(AfterRelease::Nothing, AfterRelease::TakenFor)
}

async fn release(lease: &Arc<LeaseInner>, background: &BackgroundRuntime, lost: Option<LostReason>) -> ReleaseOutcome {
    let claim = claim_to_release(lease);
    let reply = release_each(&lease.context, &claim, after_release(lease), lease.options.ttl).await;
    if let (Ok(Released::Done), Some(confirmed)) = (&reply, release_confirmed(lease)) {
        confirmed.cancel();
    }
    let hand_offs = lease.hand_offs.as_ref().filter(|_| reply.is_ok());
    if let Some(released) = hand_offs.and_then(|budget| budget.position_released.as_ref()) {
        // `position_released` is set if this lease was handed off to the last waiter of this
        // process. Wait until it signals that the acquire task has left the server's wait queue.
        // Otherwise the server could grant the lock to the task's stale queue entry, and our next
        // call would find the lock held.
        let limit = lease.clock.now().plus(background.latency.at_least(STALL_TIMEOUT.1));
        let _released_or_slow = Box::pin(background.timeout_at(limit, released.cancelled())).await;
    }
    let found = match reply {
        Ok(Released::Done | Released::Unconfirmed) => {
            return lost.map_or(ReleaseOutcome::Released, ReleaseOutcome::Lost);
        }
        Ok(Released::Missing) => LostReason::Missing,
        Ok(Released::Taken) => LostReason::Taken,
        Err(failure) => {
            let (now, key) = (lease.clock.now(), Some(lease.key()));
            lease
                .context
                .backend_failed(now, &lease.telemetry, key, &failure.reason);
            return ReleaseOutcome::Failed(failure);
        }
    };
    if lost.is_none() {
        lease.telemetry.released_late(lease.key());
        explain_loss(lease, background);
    }
    ReleaseOutcome::Lost(lost.unwrap_or(found))
}

fn release_confirmed(lease: &LeaseInner) -> Option<&CancellationToken> {
    lease.hand_offs.as_ref()?.release_confirmed.get()
}

/// Releases all locks of the claim concurrently. Returns the first failure, or else the first reply
/// that says a lock was no longer held.
pub(crate) fn release_each<'a>(
    context: &'a ManagerContext,
    claim: &'a Claim,
    after: AfterRelease,
    ttl: Duration,
) -> BackendFuture<'a, Released> {
    if !claim.keys.are_several() {
        return context.backend.release(claim, after, ttl);
    }
    Box::pin(async move {
        let parts = claim.parts();
        let released = join_all(parts.iter().map(|part| context.backend.release(part, after, ttl))).await;
        let mut worst = Released::Done;
        for reply in released {
            let reply = reply?;
            if matches!(worst, Released::Done | Released::Unconfirmed) {
                worst = reply;
            }
        }
        Ok(worst)
    })
}

/// Logs who force-released the lock, if anyone did. Call this after the backend has reported that
/// the lease no longer holds the lock.
pub(crate) fn explain_loss(lease: &Arc<LeaseInner>, background: &BackgroundRuntime) {
    let lease = Arc::clone(lease);
    background.spawn(async move {
        if let Some(admin) = &lease.context.capabilities.admin
            && let Some(by) = admin.released_by(&lease.claim).await
        {
            lease.telemetry.released_by_force(lease.key(), &by);
        }
    });
}

/// Releases a lease again, because a renewal raced with its release. The renewal may have extended
/// the lock beyond `hold_at_least`.
pub(crate) fn undo_late_renewal(lease: &Arc<LeaseInner>, background: &Arc<BackgroundRuntime>) {
    // Without `hold_at_least` there is nothing to undo: the release has deleted the lock, and a
    // renewal never recreates it.
    if lease.options.hold_at_least.is_none() {
        return;
    }
    // If the lease has a result to cache, wait for `released`, which fires when the request that
    // stores the result has ended. Otherwise this second release could free the lock before the
    // result is stored.
    #[cfg(feature = "once")]
    if let Some(pending) = lease.result.get().filter(|pending| pending.get().is_some()) {
        let (released, token) = (pending.released.clone(), lease.context.releases.token());
        let (lease, owned) = (Arc::clone(lease), Arc::clone(background));
        background.spawn(async move {
            released.cancelled().await;
            start(&lease, &owned, Some(LostReason::Missing)).wait().await;
            drop(token);
        });
        return;
    }
    drop(start(lease, background, Some(LostReason::Missing)));
}

/// Gives up a claim that is no longer needed: releases its lock, or removes it from the wait queue.
/// If the future is dropped, the release continues in the background.
pub(crate) fn give_up(
    context: &Arc<ManagerContext>,
    background: &Arc<BackgroundRuntime>,
    claim: Claim,
    ttl: Duration,
) -> RunToEnd<()> {
    let (owned, token) = (Arc::clone(context), context.releases.token());
    let release = async move {
        drop(release_each(&owned, &claim, AfterRelease::Nothing, ttl).await);
        drop(token);
    };
    RunToEnd::new(background, &context.releases, release)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use crate::backend::{AfterRelease, Released};
    use crate::lease::handle::LeaseHandle;
    use crate::manager::mock_backend::{AT_ONCE, MockBackend, Request, active_leases, lease, ms};
    use crate::options::CallOptions;

    /// A held lease, and the backend that will confirm its release.
    fn held(options: &CallOptions) -> (std::sync::Arc<MockBackend>, LeaseHandle) {
        let confirms = MockBackend::default().releases([(AT_ONCE, Ok(Released::Done))]);
        let (backend, manager) = confirms.manager();
        (
            backend,
            LeaseHandle::new(lease(&manager, options), active_leases(&manager)),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_owner_releases_the_lease() {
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
    async fn hold_at_least_keeps_the_lock_taken_for_the_rest_of_its_time() {
        let (backend, handle) = held(&CallOptions::fail().hold_at_least(ms(500)));
        handle.inner().mark_used();
        sleep(ms(200)).await;
        drop(handle);
        sleep(ms(1)).await;
        assert_eq!(backend.requests(), [Request::Release(AfterRelease::TakenFor(ms(300)))]);
    }
}
