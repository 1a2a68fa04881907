//! Cached results (`once`): a call that succeeded does not run again until its result expires.

pub(crate) mod attribute;
pub(crate) mod record;
mod request;

use std::future::Future;
use std::ops::ControlFlow::Continue;
use std::pin::Pin;
use std::sync::atomic::Ordering;

use futures_util::future::try_join_all;
use serde_json::value::RawValue;

use crate::acquire::Acquisition;
use crate::backend::RecordKind;
use crate::encoding::{EncodingError, ReadBack};
use crate::error::{LockError, LostReason, Private};
use crate::key::Key;
use crate::lease::handle::LeaseHandle;
use crate::lease::run::run_while_held;
use crate::manager::{INSPECT_TIMEOUT, LockManager};
use crate::once::record::{PendingResult, ReadResult, ResultSpec};
use crate::options::{CallOptions, MAX_DURATION, OnLost};

/// Encodes and decodes a body's output `R` for the cache. The macro creates this value, so that a
/// return type that cannot be cached causes a single compile error, which points at that type.
pub struct ResultCodec<R> {
    pub(crate) is_success: fn(&R) -> bool,
    /// Encodes the value inside `Ok`.
    pub(crate) write: fn(&R) -> Result<Box<RawValue>, EncodingError>,
    pub(crate) read: ReadResult<R>,
    pub(crate) read_back: ReadBack,
}

impl LockManager {
    /// Removes the cached result for `key`, so that the next call with `once` runs its body. If
    /// `key` belongs to a [periodic job](crate::LockRequest::every), removes its records. Returns
    /// true if something was removed.
    ///
    /// A periodic job counts as new afterwards, but a running replica does not repeat a tick that
    /// it knows to have succeeded. A call that is still retrying to store its result can bring it
    /// back, for up to one ttl.
    ///
    /// ```
    /// use std::time::Duration;
    /// use lock_runtime::LockError;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let day = Duration::from_secs(24 * 3600);
    /// locks.lock("report").run_once(day, async { Ok::<_, LockError>(1) }).await??;
    /// assert!(locks.forget("report").await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The same as for [`inspect`](Self::inspect), and [`LockError::Unsupported`] with Redlock or
    /// a store without values.
    pub async fn forget(&self, key: impl Into<Key>) -> Result<bool, LockError> {
        let key = key.into();
        self.0.context.capabilities.results(&key)?;
        let (records, kinds) = (self.0.context.capabilities.schedules(&key)?, RecordKind::ALL.map(Some));
        let forget = async |name: &str| {
            let kinds = kinds.into_iter().chain([None]);
            try_join_all(kinds.map(|kind| records.forget(name, kind, INSPECT_TIMEOUT))).await
        };
        Ok(self.request(key, forget).await?.contains(&true))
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
        check_once(&key, &spec)?;
        self.0.context.capabilities.results(&key)?;
        let (mut keys, mut options) = (key.clone().into(), *options);
        // `once` allows `permits = 1`, but its body must run alone.
        let wants_permit = options.permits.take().is_some();
        let Continue(mut resolved) = self.resolve(&mut keys, &options)? else {
            return Err(LockError::Reentered {
                key,
                wants_more: Private(false),
            });
        };
        (resolved.accepts_result, resolved.wants_permit) = (true, wants_permit);
        let clock = self.0.acquirer(&key)?.clock();
        let started = clock.now();
        let lease = match self.0.acquire(&keys, &resolved, options.on_conflict, None).await? {
            Acquisition::Lease(granted) => handle.insert(granted),
            Acquisition::Cached(record) => {
                resolved
                    .lease
                    .metrics
                    .not_acquired("cached", clock.now().since(started));
                return spec.read(&key, &record, result_codec.read).map(Ok);
            }
        };
        if options.compensates {
            lease.delay_shutdown();
        }
        let lease = lease.lease().clone();
        let pending = lease.inner().result.get_or_init(|| Box::new(PendingResult::new(spec)));
        let outcome = run_while_held(handle, options.on_lost, body).await;
        // Do not await in the rest of this function. If the call were cancelled there, the body's
        // success would not be cached, and the next call would run the body again.
        if let Ok(output) = &outcome
            && (result_codec.is_success)(output)
            && !pending.is_tied.load(Ordering::Acquire)
        {
            // With `OnLost::Abort`, a body that has lost its lease has no output.
            if options.on_lost == OnLost::Continue && handle.as_ref().and_then(LeaseHandle::finish).is_some() {
                lease.inner().report_not_cached("the lease was already lost");
                return Ok(outcome);
            }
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
}

fn check_once(key: &Key, spec: &ResultSpec) -> Result<(), LockError> {
    if let Some(Err(error)) = &spec.fingerprint {
        let reason = format!("the value cannot be serialized ({error}); pass one that can");
        return Err(LockError::invalid_option(Some(key), "fingerprint", reason));
    }
    let result_ttl = spec.ttl;
    if result_ttl.is_zero() || result_ttl > MAX_DURATION {
        let reason = format!("must be greater than zero and at most 100 years, but is {result_ttl:?}");
        return Err(LockError::invalid_option(Some(key), "once", reason));
    }
    Ok(())
}
