//! Cached results (`once`): a call that succeeded does not run again until its result expires.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, try_join};
use serde_json::value::RawValue;
use tokio::task::unconstrained;

use crate::acquire::first_request_limits::Permit;
use crate::backend::{REPLY_TIMEOUT, retry_transient};
use crate::background::runtime::{BackgroundRuntime, Deadline};
#[cfg(feature = "cli-core")]
use crate::cached_result::CachedResult;
use crate::cached_result::{PendingResult, ResultSpec};
use crate::encoding::{EncodingError, ReadBack};
use crate::error::{LockError, LostReason};
use crate::key::Key;
use crate::lease::handle::LeaseHandle;
use crate::lease::run::{run_while_held, wait_released};
use crate::manager::{INSPECT_TIMEOUT, LockManager};
use crate::options::{CallOptions, Caller, MAX_DURATION, WaitLimits};
use crate::telemetry::metrics::LockMetrics;

/// How long a call waits for its first cache read before it also starts to acquire the lock.
const FIRST_READ_TIMEOUT: Duration = Duration::from_millis(200);

/// Encodes and decodes a body's output `R` for the cache. The macro creates this value, so that a
/// return type that cannot be cached causes a single compile error, which points at that type.
pub struct ResultCodec<R> {
    pub(crate) is_success: fn(&R) -> bool,
    /// Encodes the value inside `Ok`.
    pub(crate) write: fn(&R) -> Result<Box<RawValue>, EncodingError>,
    pub(crate) read: fn(&str) -> Result<R, EncodingError>,
    pub(crate) read_back: ReadBack,
}

enum NotAcquired {
    /// The call returns this cached result.
    Record(String),
    Error(LockError),
}

impl From<LockError> for NotAcquired {
    fn from(error: LockError) -> Self {
        Self::Error(error)
    }
}

impl LockManager {
    /// Removes the cached result for `key`, so that the next call with `once` runs its body. If
    /// `key` belongs to a [periodic job](crate::LockRequest::every), removes the record of its last
    /// successful run, so that the job runs again in the current period. Returns true if something
    /// was removed.
    ///
    /// # Errors
    ///
    /// The same as for [`inspect`](Self::inspect), and [`LockError::Unsupported`] with Redlock.
    pub async fn forget(&self, key: impl Into<Key>) -> Result<bool, LockError> {
        let key = key.into();
        let results = self.0.context.capabilities.results(&key)?;
        let schedules = self.0.context.capabilities.schedules(&key)?;
        self.request(key, async |name| {
            let result = results.forget(name, INSPECT_TIMEOUT);
            let success = schedules.forget(name, INSPECT_TIMEOUT);
            let (result, success) = try_join(result, success).await?;
            Ok(result || success)
        })
        .await
    }

    #[cfg(feature = "cli-core")]
    pub(crate) async fn cached_result(&self, key: Key) -> Result<Option<CachedResult>, LockError> {
        let results = self.0.context.capabilities.results(&key)?;
        let deadline = Deadline::after(&self.0.background(&key)?, INSPECT_TIMEOUT);
        self.request(key, async |name| {
            let Some(remaining) = results.remaining(name, INSPECT_TIMEOUT).await? else {
                return Ok(None);
            };
            // Use `load_after_acquire` only for its priority: an overloaded backend may drop a
            // plain `load`.
            let load = || results.load_after_acquire(name, deadline.left());
            let record = retry_transient(&deadline, load).await?;
            Ok(record.map(|record| CachedResult::new(&record, remaining)))
        })
        .await
    }

    /// Returns the cached result, or runs `body` under the lock. Returns `Ok(Err(_))` if the lease
    /// was lost while the body ran.
    ///
    /// If the lock is acquired, its lease is stored in `handle`. A successful body's result is
    /// written to the cache when that handle is released or dropped.
    pub(crate) async fn run_once<R, F: Future<Output = R>>(
        &self,
        key: Key,
        options: &CallOptions,
        (spec, result_codec): (ResultSpec, ResultCodec<R>),
        handle: &mut Option<LeaseHandle>,
        body: Pin<&mut F>,
    ) -> Result<Result<R, LostReason>, LockError> {
        check_once(&key, spec.ttl)?;
        let background = self.0.background(&key)?;
        let started = background.clock.now();
        let lease = match self.find_or_acquire(&key, options, &background).await {
            Ok(granted) => handle.insert(granted).lease().clone(),
            Err(NotAcquired::Error(error)) => return Err(error),
            Err(NotAcquired::Record(record)) => {
                LockMetrics::new(options.site).not_acquired("remembered", background.clock.now().since(started));
                return spec.read(&key, &record, result_codec.read).map(Ok);
            }
        };
        let pending = lease.inner().result.get_or_init(|| Box::new(PendingResult::new(spec)));
        let outcome = run_while_held(handle, options.on_lost, body).await;
        // Do not await in the rest of this function. If the call were cancelled there, the body's
        // success would not be cached, and the next call would run the body again.
        if let Ok(output) = &outcome
            && (result_codec.is_success)(output)
        {
            // Serializing runs user code, which may panic. So first store an error as the result.
            // After a panic, later calls get that error instead of running the body again.
            pending.set(Err("the result's `Serialize` or `Deserialize` implementation panicked"));
            let value = (result_codec.write)(output).map_err(|error| error.to_string());
            pending.set(value.as_deref().map_err(String::as_str));
            if let Err(reason) = value {
                lease.inner().telemetry.value_not_stored(&key, &reason);
            }
        }
        Ok(outcome)
    }

    /// Waits for a permit to read the result cache. Also returns the time spent waiting.
    async fn permit_to_read(&self, key: &Key, wait: WaitLimits) -> Result<(Option<Permit>, Duration), LockError> {
        // Return without a permit if another call already waits for this key's result. All keys
        // share the permits, so a burst of calls for one key could otherwise use them all up.
        if self.0.context.result_waiters.has_subscribers(key.name()) {
            return Ok((None, Duration::ZERO));
        }
        let acquirer = self.0.acquirer(key)?;
        let limit = acquirer.waiters.limits.result_reads();
        if let Some(permit) = limit.try_pass() {
            return Ok((Some(permit), Duration::ZERO));
        }
        let clock = acquirer.clock();
        let started = clock.now();
        let passed = acquirer.pass_limit(Arc::clone(limit), key, wait, started);
        let permit = Box::pin(unconstrained(passed)).await?;
        Ok((permit, clock.now().since(started)))
    }

    /// Acquires the lock, unless a result is cached for `key`. A cached result is returned as
    /// `NotAcquired::Record`.
    async fn find_or_acquire(
        &self,
        key: &Key,
        options: &CallOptions,
        background: &Arc<BackgroundRuntime>,
    ) -> Result<LeaseHandle, NotAcquired> {
        let results = self.0.context.capabilities.results(key)?;
        let wait = self.0.context.resolve_options(options, key)?.wait;
        let (context, mut named) = (&self.0.context, key.clone());
        context.add_namespace(&mut named)?;
        self.0.acquirer(key)?.admit(key, wait)?;
        let (permit, mut delay) = self.permit_to_read(&named, wait).await?;
        let waiter = context.result_waiters.subscribe(named.name());
        if context.is_closed_to(Caller::InBody) {
            return Err(LockError::ShutDown { key: Some(key.clone()) }.into());
        }
        let (store, name) = (Arc::clone(results), named.name().to_owned());
        let mut first_read = Box::pin(unconstrained(async move {
            let _permit = permit;
            store.load(&name, REPLY_TIMEOUT).await.ok().flatten()
        }));
        let patience = Deadline::after(background, background.latency.at_least(FIRST_READ_TIMEOUT));
        let mut slow_read = match patience.limit(&mut first_read).await {
            Ok(Some(record)) => return Err(NotAcquired::Record(record)),
            Ok(None) => None,
            Err(_) => Some(first_read),
        };
        let time = wait.backend.unwrap_or(INSPECT_TIMEOUT).saturating_sub(delay);
        let deadline = Deadline::after(background, time);
        let timeout = || {
            let shortest = background.latency.at_least(FIRST_READ_TIMEOUT);
            deadline.left().min(INSPECT_TIMEOUT).max(shortest)
        };
        let mut options = *options;
        loop {
            let (slow_read, announced) = (OptionFuture::from(slow_read.take()), waiter.record());
            let found = async move {
                tokio::select! {
                    biased;
                    Some(Some(record)) = slow_read => NotAcquired::Record(record),
                    record = announced => NotAcquired::Record(record),
                }
            };
            let acquire = self.acquire_unless(key.clone().into(), &options, std::mem::take(&mut delay), Some(found));
            let mut handle = match acquire.await {
                Ok(handle) => handle,
                Err(NotAcquired::Error(error)) if error.is_conflict() => {
                    // Check the cache before reporting a conflict: the holder may have just
                    // succeeded.
                    let load = async |name: &str| Ok(results.load_after_acquire(name, timeout()).await);
                    let record = self.request(key.clone(), load).await?;
                    return Err(record.ok().flatten().map_or(error.into(), NotAcquired::Record));
                }
                Err(other) => return Err(other),
            };
            // Read the cache again, because the previous holder may have just stored a result. Keep
            // the lock while retrying the read: other replicas may have skipped the work and rely
            // on this call to do it.
            let look = Deadline::after(background, timeout());
            let read = context.result_waiters.begin_read();
            let load = || results.load_after_acquire(named.name(), look.left());
            let record = retry_transient(&look, load).await;
            let lost = handle.inner().loss();
            if matches!(record, Ok(None)) && lost.is_none() {
                return Ok(handle);
            }
            if let Ok(Some(record)) = &record {
                context.result_waiters.publish(named.name(), read, record);
            }
            if let Some(pending) = handle.release() {
                wait_released(pending).await;
            }
            let left = deadline.left();
            match record {
                Ok(Some(record)) => return Err(NotAcquired::Record(record)),
                Err(failure) if failure.kind.is_final() || left.is_zero() => {
                    return Err(failure.into_lock_error(key).into());
                }
                Ok(None) if left.is_zero() => {
                    let (key, reason) = (key.clone(), lost.unwrap_or(LostReason::Expired));
                    return Err(LockError::Lost { key, reason }.into());
                }
                // There is time left, so acquire again. `Ok(None)` means that no result is cached,
                // but the lease was lost. `Err` means that the read failed, and that a retry may
                // succeed.
                Ok(None) | Err(_) => {}
            }
            if wait.holder.is_some() {
                options = options.wait(left.max(FIRST_READ_TIMEOUT));
            }
        }
    }
}

fn check_once(key: &Key, result_ttl: Duration) -> Result<(), LockError> {
    if result_ttl.is_zero() || result_ttl > MAX_DURATION {
        let reason = format!("{result_ttl:?} is out of bounds; write more than zero and at most 100 years");
        return Err(LockError::invalid_option(Some(key), "once", reason));
    }
    Ok(())
}
