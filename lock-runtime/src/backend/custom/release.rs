//! Releases a lock in a store, and cleans up after an acquire that was cancelled or has failed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;

use super::Shared;
use super::client::limited;
use super::key_state::{KeyState, ReleaseState};
use crate::backend::release_retries::SendRelease;
use crate::backend::{AfterRelease, BackendErrorKind, BackendResult, REPLY_TIMEOUT, Released};
use crate::store::Ownership;

/// The release of one owner token. Until it is confirmed or dropped, this manager's next acquire
/// for the key waits for it. That acquire would otherwise report a conflict with a call that has
/// already ended.
pub(super) struct Release {
    shared: Arc<Shared>,
    key: Arc<KeyState>,
    token: Arc<str>,
    state: watch::Sender<ReleaseState>,
}

impl Release {
    pub(super) fn begin(shared: &Arc<Shared>, key: Arc<KeyState>, token: Arc<str>) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(shared),
            state: key.begin_release(&token),
            key,
            token,
        })
    }

    pub(super) fn sender(self: Arc<Self>) -> impl SendRelease {
        move |after, timeout| {
            let release = Arc::clone(&self);
            Box::pin(async move { release.send(after, timeout).await })
        }
    }

    pub(super) async fn send(&self, after: AfterRelease, timeout: Duration) -> BackendResult<Released> {
        let (name, token) = (Arc::clone(&self.key.name), Arc::clone(&self.token));
        if after != AfterRelease::Nothing {
            // The lock is meant to stay held, so the next acquire must not release it.
            self.state.send_replace(ReleaseState::Confirmed);
        }
        let reply = self.shared.client.send(timeout, async move |store| match after {
            AfterRelease::Nothing => store.release(&name, &token).await,
            AfterRelease::TakenFor(time) => store.renew(&name, &token, time).await,
        });
        let reply = reply.await;
        if after == AfterRelease::Nothing && matches!(reply, Ok(Ownership::Held)) {
            self.wake_waiters();
        }
        match &reply {
            Err(error) if error.kind == BackendErrorKind::Transient => self.record_failure(),
            // After a permanent error, let the next acquire find out whether it is affected too.
            Ok(_) | Err(_) => drop(self.state.send_replace(ReleaseState::Confirmed)),
        }
        reply.map(|ownership| match ownership {
            Ownership::Held => Released::Done,
            Ownership::Missing => Released::Missing,
            Ownership::Taken => Released::Taken,
        })
    }

    pub(super) fn record_failure(&self) {
        self.state.send_modify(|state| {
            if *state == ReleaseState::InFlight {
                *state = ReleaseState::Failed;
            }
        });
    }

    fn wake_waiters(&self) {
        let Ok(background) = self.shared.client.background() else {
            return;
        };
        let (clock, acquires) = (background.clock, self.key.acquires.load(Ordering::Acquire));
        let latency = background.latency.get();
        let Some(pause_ends) = self.key.turn.lock().record_release(acquires, latency, clock.now()) else {
            return self.key.waiters.notify();
        };
        let key = Arc::clone(&self.key);
        background.spawn(async move {
            clock.sleep_until(pause_ends).await;
            key.waiters.notify();
        });
    }
}

impl Shared {
    /// Waits until no owner token that this manager has given up can hold the lock. Runs on the
    /// store's thread.
    ///
    /// A release that has failed is sent again here, so that calls succeed as soon as the store has
    /// recovered. While it fails, no new token is sent, which would need a release of its own.
    pub(super) async fn finish_releases(&self, key: &KeyState) -> BackendResult<()> {
        for mut release in key.pending_releases() {
            let state = release.state.wait_for(|state| *state != ReleaseState::InFlight).await;
            if state.is_ok_and(|state| *state == ReleaseState::Failed) {
                limited(REPLY_TIMEOUT, self.client.store.release(&key.name, &release.token)).await?;
                key.confirm_release(&release.token);
            }
        }
        Ok(())
    }
}
