//! Remembered results (`once`): a call that succeeded is not repeated for some time.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::{Backend, Capability, Failure};
use crate::background::backoff::JitteredBackoff;
use crate::background::clock::Clock;
use crate::error::{LockError, LostReason};
use crate::key::Key;
use crate::lease::lease_owner::LeaseOwner;
use crate::lease::run::wait_released;
use crate::manager::{INSPECT_TIMEOUT, LockManager};
use crate::metrics::LockMetrics;
use crate::options::{CallOptions, MAX_DURATION};

/// The timeout of a look before the call asks for the lock. Without it, the call still finds the result, under the lock.
const FIRST_LOOK_TIMEOUT: Duration = Duration::from_millis(200);
/// The timeout of one request that stores a result.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
const STORE_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// What a call with `once` does next.
pub(crate) enum Once {
    /// It holds the lock, and no result is remembered: it runs.
    Run(LeaseOwner),
    /// Returns this result, which is JSON.
    Remembered(String),
}

impl LockManager {
    /// Removes the remembered result of the calls for `key`, so that the next call with `once` runs. Returns true if there was one.
    ///
    /// # Errors
    ///
    /// As for [`inspect`](Self::inspect).
    pub async fn forget(&self, key: impl Into<Key>) -> Result<bool, LockError> {
        let key = key.into();
        self.0.shared.require(Capability::Results, &key)?;
        self.request(key, |backend, name| async move {
            backend.forget(&name, INSPECT_TIMEOUT).await
        })
        .await
    }

    /// Returns the remembered result, or why it cannot be read.
    async fn recall(&self, key: &Key, timeout: Duration) -> Result<Result<Option<String>, Failure>, LockError> {
        let recall = |backend: Arc<dyn Backend>, name: String| async move { Ok(backend.recall(&name, timeout).await) };
        self.request(key.clone(), recall).await
    }

    /// Acquires the lock for a call whose result is remembered, or finds the result of an earlier one.
    pub(crate) async fn acquire_once(
        &self,
        key: Key,
        options: &CallOptions,
        remember_for: Duration,
    ) -> Result<Once, LockError> {
        check_once(&key, remember_for)?;
        self.0.shared.require(Capability::Results, &key)?;
        let clock = self.0.background(&key)?.clock;
        let started = clock.now();
        let found = self.find_or_acquire(key, options, clock).await;
        if let Ok(Once::Remembered(_)) = &found {
            LockMetrics::new(options.site).remembered(clock.now().since(started));
        }
        found
    }

    async fn find_or_acquire(&self, key: Key, options: &CallOptions, clock: Clock) -> Result<Once, LockError> {
        if let Ok(Some(result)) = self.recall(&key, FIRST_LOOK_TIMEOUT).await? {
            return Ok(Once::Remembered(result));
        }
        let wait = self.0.shared.resolve_options(options, &key)?.wait;
        let until = clock.now().plus(wait.backend.unwrap_or(INSPECT_TIMEOUT));
        let recall = async || {
            let left = until.since(clock.now());
            self.recall(&key, left.clamp(FIRST_LOOK_TIMEOUT, INSPECT_TIMEOUT)).await
        };
        let mut options = *options;
        loop {
            let mut owner = match self.acquire(key.clone(), &options).await {
                Ok(owner) => owner,
                Err(error) if error.is_conflict() => {
                    // The holder may have succeeded a moment ago.
                    let result = recall().await?;
                    return result.ok().flatten().map(Once::Remembered).ok_or(error);
                }
                Err(error) => return Err(error),
            };
            // The holder before may have succeeded since the first look.
            let result = recall().await?;
            let lost = owner.inner().loss();
            if matches!(result, Ok(None)) && lost.is_none() {
                return Ok(Once::Run(owner));
            }
            if let Some(pending) = owner.release() {
                wait_released(pending).await;
            }
            let left = until.since(clock.now());
            match result {
                Ok(Some(result)) => return Ok(Once::Remembered(result)),
                Err(failure) if failure.kind.is_final() || left.is_zero() => return Err(failure.into_lock_error(&key)),
                Ok(None) if left.is_zero() => {
                    let reason = lost.unwrap_or(LostReason::Expired);
                    return Err(LockError::Lost { key, reason });
                }
                // The server was away for a moment, perhaps for longer than the lease.
                Ok(None) | Err(_) => {}
            }
            if wait.holder.is_some() {
                options = options.wait(left.max(FIRST_LOOK_TIMEOUT));
            }
        }
    }
}

fn check_once(key: &Key, remember_for: Duration) -> Result<(), LockError> {
    if remember_for.is_zero() || remember_for > MAX_DURATION {
        return Err(LockError::InvalidOption {
            key: Some(key.clone()),
            option: "once",
            reason: format!("{remember_for:?} is out of bounds; write more than zero and at most 100 years"),
        });
    }
    Ok(())
}

/// Remembers a result, while the lease is held and renewed. Tries again until one ttl is over. If that fails, only a warning says
/// so, because the caller needs the result all the same.
///
/// Not cancel safe: the result may be remembered or not.
pub(crate) async fn remember(owner: &LeaseOwner, result: Result<String, serde_json::Error>, remember_for: Duration) {
    let lease = owner.inner();
    let store = async {
        let result = result.map_err(|error| format!("it cannot be converted to JSON: {error}"))?;
        if lease.loss().is_some() {
            return Err("the lease was lost before".to_owned());
        }
        let until = lease.clock.now().plus(lease.options.ttl);
        let mut delays = JitteredBackoff::new(STORE_BACKOFF.0, STORE_BACKOFF.1);
        loop {
            let backend = Arc::clone(&lease.shared.backend);
            let failure = match backend
                .remember(&lease.claim, &result, remember_for, STORE_TIMEOUT)
                .await
            {
                Ok(true) => return Ok(()),
                Ok(false) => return Err("the lease was lost before".to_owned()),
                Err(failure) => failure,
            };
            let next = lease.clock.now().plus(delays.next());
            if failure.kind.is_final() || next >= until {
                return Err(failure.reason);
            }
            lease.clock.sleep_until(next).await;
        }
    };
    let stored: Result<(), String> = tokio::task::unconstrained(store).await;
    if let Err(reason) = stored {
        lease.telemetry.not_remembered(lease.key(), &reason);
    }
}

/// Reads a remembered result.
///
/// # Errors
///
/// [`LockError::UnreadableResult`] if another version of the program has stored it with another type.
pub(crate) fn read_result<T: DeserializeOwned>(key: &Key, result: &str) -> Result<T, LockError> {
    serde_json::from_str(result).map_err(|source| LockError::UnreadableResult {
        key: key.clone(),
        source: source.into(),
    })
}

pub(crate) fn write_result<T: Serialize>(result: &T) -> Result<String, serde_json::Error> {
    serde_json::to_string(result)
}
