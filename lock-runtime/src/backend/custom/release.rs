//! Releases a lock in a store, and cleans up after an acquire that was cancelled or has failed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;

use super::Shared;
use super::key_state::{KeyState, ReleaseState};
use crate::backend::release_retries::SendRelease;
use crate::backend::{AfterRelease, BackendResult, REPLY_TIMEOUT, Released};
use crate::store::{Ownership, StoreError};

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

    pub(super) async fn send(self: &Arc<Self>, after: AfterRelease, timeout: Duration) -> BackendResult<Released> {
        if after != AfterRelease::Nothing {
            // The lock is meant to stay held, so the next acquire must not release it.
            self.state.send_replace(ReleaseState::Confirmed);
        }
        let release = Arc::clone(self);
        let reply = self.shared.client.send(timeout, async move |store| {
            let (name, token) = (&release.key.name, &release.token);
            match after {
                AfterRelease::Nothing => release.record(store.release(name, token).await),
                AfterRelease::TakenFor(time) => store.renew(name, token, time).await,
            }
        });
        Ok(match reply.await.inspect_err(|_| self.record_failure())? {
            Ownership::Held => Released::Done,
            Ownership::Missing => Released::Missing,
            Ownership::Taken => Released::Taken,
        })
    }

    /// Tells other calls about the reply. This runs on the store's thread, because nobody may be
    /// polling the caller.
    fn record(&self, reply: Result<Ownership, StoreError>) -> Result<Ownership, StoreError> {
        if let (Ok(Ownership::Held), Ok(background)) = (&reply, self.shared.client.background()) {
            let (acquires, now) = (self.key.acquires.load(Ordering::Acquire), background.clock.now());
            self.key
                .turn
                .lock()
                .record_release(acquires, background.latency.get(), now);
            self.key.waiters.notify();
        }
        match &reply {
            Err(error) if !error.is_permanent() => self.record_failure(),
            // After a permanent error, let the next acquire find out whether it is affected too.
            Ok(_) | Err(_) => drop(self.state.send_replace(ReleaseState::Confirmed)),
        }
        reply
    }

    pub(super) fn record_failure(&self) {
        self.state.send_modify(|state| {
            if *state == ReleaseState::InFlight {
                *state = ReleaseState::Failed;
            }
        });
    }
}

impl Shared {
    /// Waits until no owner token that this manager has given up can hold the lock. Runs on the
    /// store's thread.
    ///
    /// A release that has failed is sent again here, so that calls succeed as soon as the store has
    /// recovered. While it fails, no new token is sent, which would need a release of its own.
    pub(super) async fn finish_releases(&self, key: &KeyState, stall_timeout: Duration) -> BackendResult<()> {
        for mut release in key.pending_releases() {
            let ended = release.state.wait_for(|state| *state != ReleaseState::InFlight);
            let has_failed = match tokio::time::timeout(stall_timeout * 2, ended).await {
                Ok(state) => state.is_ok_and(|state| *state == ReleaseState::Failed),
                Err(_) => true,
            };
            if has_failed {
                self.client
                    .call(REPLY_TIMEOUT, self.client.store.release(&key.name, &release.token))
                    .await?;
                key.confirm_release(&release.token);
            }
        }
        Ok(())
    }
}
