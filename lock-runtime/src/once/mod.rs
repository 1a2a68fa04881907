//! Cached results (`once`): a call that succeeded does not run again until its result expires.

pub(crate) mod attribute;
pub(crate) mod record;
mod request;

use std::ops::ControlFlow::{Break, Continue};
use std::sync::atomic::Ordering;

use futures_util::future::try_join_all;
use serde_json::value::RawValue;

use crate::acquire::Acquisition;
use crate::backend::RecordKind;
use crate::call::annotated::PendingOnce;
use crate::encoding::{EncodingError, ReadBack};
use crate::error::{LockError, Private, Reentry};
use crate::key::Key;
use crate::lease::handle::LeaseHandle;
use crate::manager::{INSPECT_TIMEOUT, LockManager};
use crate::once::record::{PendingResult, ReadResult, ResultSpec};
use crate::options::{CallOptions, MAX_DURATION};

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

    /// Returns the cached result, or acquires the lock for a body whose result is to be cached.
    ///
    /// The future is boxed, because an `async fn` would be compiled in each crate that awaits it.
    fn acquire_once(&self, key: Key, mut options: CallOptions, spec: ResultSpec) -> PendingOnce<'_> {
        Box::pin(async move {
            check_once(&key, &spec)?;
            self.0.context.capabilities.results(&key)?;
            let mut keys = key.clone().into();
            // `once` allows `permits = 1`, but its body must run alone.
            let wants_permit = options.permits.take().is_some();
            let Continue(mut resolved) = self.resolve(&mut keys, &options)? else {
                return Err(LockError::Reentered {
                    key,
                    by: Private(Reentry::Call),
                });
            };
            (resolved.accepts_result, resolved.wants_permit) = (true, wants_permit);
            let clock = self.0.acquirer(&key)?.clock();
            let started = clock.now();
            match self.0.acquire(&keys, &resolved, options.on_conflict, None).await? {
                Acquisition::Lease(handle) => {
                    handle.inner().result.get_or_init(|| Box::new(PendingResult::new(spec)));
                    Ok(Continue(handle))
                }
                Acquisition::Cached(record) => {
                    let waited = clock.now().since(started);
                    resolved.lease.metrics.not_acquired("cached", waited);
                    spec.read(&key, &record).map(Break)
                }
            }
        })
    }
}

impl<R> ResultCodec<R> {
    /// Makes the release of `handle` cache a successful `output`.
    ///
    /// Call this in the poll that has ended the body. If the call were cancelled in between, the
    /// next call would run the body again.
    fn cache(&self, handle: Option<&LeaseHandle>, output: &R) {
        if let Some(handle) = handle
            && (self.is_success)(output)
        {
            attach_result(handle, &|| (self.write)(output));
        }
    }
}

fn attach_result(handle: &LeaseHandle, write: &dyn Fn() -> Result<Box<RawValue>, EncodingError>) {
    let lease = handle.inner();
    let Some(pending) = lease.result.get().filter(|it| !it.is_tied.load(Ordering::Acquire)) else {
        return;
    };
    // A body that a loss aborts has no output after one.
    if !handle.aborts && handle.finish().is_some() {
        return lease.report_not_cached("the lease was already lost");
    }
    // Serializing runs user code, which may panic. So first store an error as the result. After a
    // panic, later calls get that error instead of running the body again.
    pending.set(Err("the result's `Serialize` or `Deserialize` implementation panicked"));
    let value = write().map_err(|error| error.to_string());
    pending.set(value.as_deref().map_err(String::as_str));
    if let Err(reason) = value {
        lease.telemetry.value_not_stored(lease.key(), &reason);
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
