//! Releases a lock in a store, and cleans up after an acquire that was cancelled or has failed.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::key_state::{KeyState, ReleaseState, Shared};
use crate::backend::outbox::SendRelease;
use crate::backend::{AfterRelease, BackendResult, REPLY_TIMEOUT, Released};
use crate::store::{Ownership, StoreError};

/// The release of one owner token. While it is pending, this manager's next acquire of the key
/// waits. Otherwise the acquire would conflict with a call that has already ended.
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
            // `TakenFor` keeps the lock held for a while, so it is sent as a `renew`. Mark the
            // release as confirmed before sending it. Otherwise, if it fails, the next acquire
            // could retry it as a plain release and delete the lock too early.
            self.state.send_replace(ReleaseState::Confirmed);
        }
        let release = Arc::clone(self);
        let reply = self.shared.client.send(timeout, async move |store| {
            let name = &release.key.name;
            let token = &release.token;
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

    /// Records the store's reply and wakes the waiters. Runs on the store's thread, so it works
    /// even if the caller stops polling `send`.
    fn record(&self, reply: Result<Ownership, StoreError>) -> Result<Ownership, StoreError> {
        if matches!(reply, Ok(Ownership::Held))
            && let Ok(background) = self.shared.client.background()
        {
            let latency = background.latency.get();
            let now = background.clock.now();
            self.key.turn.lock().record_release(latency, now);
            self.key.waiters.notify();
        }
        match &reply {
            Err(error) if !error.is_permanent() => self.record_failure(),
            // The store replied with success or with a permanent error. Mark the release as
            // `Confirmed` in both cases. This manager's later acquires of the key wait for a
            // pending release, so one that can never succeed would block them.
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
    /// Waits for this manager's pending releases of `key`, and resends those that failed. Runs on
    /// the store's thread.
    ///
    /// Call this before an acquire of `key`. If it fails, do not send the acquire: that could add
    /// yet another pending release.
    pub(super) async fn finish_releases(&self, key: &KeyState, stall_timeout: Duration) -> BackendResult<()> {
        let _finishing = key.finishing.lock().await;
        for mut release in key.pending_releases() {
            let ended = release.state.wait_for(|state| *state != ReleaseState::InFlight);
            let has_failed = match tokio::time::timeout(stall_timeout * 2, ended).await {
                Ok(state) => state.is_ok_and(|state| *state == ReleaseState::Failed),
                Err(_) => true,
            };
            if has_failed {
                let request = self.client.store.release(&key.name, &release.token);
                self.client.call(REPLY_TIMEOUT, request).await?;
                key.confirm_release(&release.token);
            }
        }
        Ok(())
    }
}
