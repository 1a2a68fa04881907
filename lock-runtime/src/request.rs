//! Locks without the attribute: a request with options, for a guard or a future.

use std::future::Future;
use std::panic::Location;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::task::unconstrained;

use crate::background::backoff::JitteredBackoff;
#[cfg(feature = "once")]
use crate::cached_result::{Fingerprint, ResultSpec, fingerprint};
#[cfg(feature = "once")]
use crate::call::once::result_codec;
use crate::context::outage_log::LogThrottle;
use crate::error::LockError;
use crate::guard::LockGuard;
use crate::key::{Key, Keys};
use crate::lease::{Lease, run};
use crate::manager::LockManager;
use crate::options::{CallOptions, Caller};
use crate::telemetry;

/// The bounds of the delay before `lead` asks a backend again that has refused it.
const REFUSED_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// A request for a lock, from [`LockManager::lock`], or for several, from [`LockManager::lock_all`]. Its options are those of the attribute.
///
/// ```
/// # async fn example(locks: lock_runtime::LockManager) -> Result<(), lock_runtime::LockError> {
/// use std::time::Duration;
///
/// let guard = locks.lock("order:42").wait(Duration::from_secs(5)).acquire().await?;
/// // runs on one machine at a time for this order
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "a request does nothing before it is acquired or run"]
#[derive(Debug, Clone)]
pub struct LockRequest {
    manager: LockManager,
    keys: Keys,
    options: CallOptions,
    #[cfg(feature = "once")]
    fingerprint: Option<Fingerprint>,
}

impl LockManager {
    /// Creates a request for the lock `key`. The key is used as it is, and checked when the lock is acquired.
    #[track_caller]
    pub fn lock(&self, key: impl Into<Key>) -> LockRequest {
        self.request_for(key.into().into(), Location::caller())
    }

    /// Creates a request for several locks. It gets all of them, or none.
    ///
    /// The order of the keys does not matter: two requests cannot deadlock. A key that is named twice counts once. While the request
    /// waits, it holds none of the locks.
    ///
    /// ```
    /// # async fn example(locks: lock_runtime::LockManager) -> Result<(), lock_runtime::LockError> {
    /// let both = locks.lock_all(["account:1", "account:2"]).acquire().await?;
    /// assert_eq!(both.lease().keys().len(), 2);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Without a key, the request fails with [`LockError::InvalidKey`].
    #[track_caller]
    pub fn lock_all<K: Into<Key>>(&self, keys: impl IntoIterator<Item = K>) -> LockRequest {
        let keys: Vec<Key> = keys.into_iter().map(Into::into).collect();
        self.request_for(keys.into(), Location::caller())
    }

    fn request_for(&self, keys: Keys, caller: &'static Location<'static>) -> LockRequest {
        // Without a line, which other changes of the file move.
        let file = caller.file();
        LockRequest {
            manager: self.clone(),
            keys,
            options: CallOptions::retry().site(file, file),
            #[cfg(feature = "once")]
            fingerprint: None,
        }
    }
}

impl LockRequest {
    /// Names the request in metrics and for operators ([`Holder::function`](crate::Holder::function)), as the template of the key
    /// and the path of the function do for an annotated function. Default: the source file that calls
    /// [`lock`](LockManager::lock).
    ///
    /// One name for all keys, because each name is a time series: `"order"`, and not `"order:42"`. The name ends at its first control
    /// character.
    pub fn name(mut self, name: &'static str) -> Self {
        let name = name.split(char::is_control).next().unwrap_or_default();
        self.options = self.options.site(name, name);
        self
    }

    /// Sets how long the lease lives without renewal. Default: the manager's, 30 s unless it was changed. At least 100 ms.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options = self.options.ttl(ttl);
        self
    }

    /// Sets how long [`acquire`](Self::acquire) and [`run`](Self::run) wait for a lock that somebody else holds, and for a
    /// backend that is unavailable. Zero: they do not wait. Default: [the
    /// manager's](crate::LockManagerBuilder::default_wait).
    pub fn wait(mut self, wait: Duration) -> Self {
        self.options = self.options.wait(wait);
        self
    }

    /// Lets [`acquire`](Self::acquire) and [`run`](Self::run) wait without a limit, for the lock and for a backend that is
    /// unavailable. While the backend is unavailable, events say so, with the number of waiting acquires.
    pub fn wait_forever(mut self) -> Self {
        self.options = self.options.wait_forever();
        self
    }

    /// Sets the shortest and the longest delay after which a waiting request tries again, if no notification came before.
    /// Each delay is random between the two. Default: 20 ms and 500 ms.
    pub fn backoff(mut self, min: Duration, max: Duration) -> Self {
        self.options = self.options.backoff(min, max);
        self
    }

    /// Sets how often the lease is renewed. Default: a third of the ttl. At least 1 ms, at most half of the ttl.
    pub fn renew_every(mut self, period: Duration) -> Self {
        self.options = self.options.renew_every(period);
        self
    }

    /// Turns renewal off: the lease ends after one ttl.
    pub fn never_renew(mut self) -> Self {
        self.options = self.options.never_renew();
        self
    }

    /// Limits how long the lease is renewed, counted from the acquire. After this time the lease is lost
    /// ([`LostReason::MaxHold`](crate::LostReason::MaxHold)). At least the ttl. Default: no limit.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.options = self.options.max_hold(max_hold);
        self
    }

    /// Keeps the lock taken until this time after the acquire, even if it is released earlier. Use this for scheduled jobs
    /// on machines whose clocks differ. Default: a release frees the lock at once.
    pub fn hold_at_least(mut self, hold_at_least: Duration) -> Self {
        self.options = self.options.hold_at_least(hold_at_least);
        self
    }

    /// Shares the lease if the surrounding body already holds this lock. Default: the request fails with
    /// [`LockError::Reentered`].
    pub fn reentrant(mut self) -> Self {
        self.options = self.options.reentrant();
        self
    }

    /// Requests with `shared` hold the lock together. All other requests wait until none of them holds it: many readers, or one writer.
    /// When a writer waits, later readers wait behind it.
    ///
    /// Not together with [`permits`](Self::permits), and not on independent servers (redlock).
    pub fn shared(mut self) -> Self {
        self.options = self.options.shared();
        self
    }

    /// Sets how many requests with `permits` may hold the lock at the same time. They exclude all requests without it. Each request
    /// counts by its own number, so two versions of a program may name different ones. Default: 1.
    ///
    /// Not together with [`shared`](Self::shared), and not on independent servers (redlock).
    pub fn permits(mut self, permits: u32) -> Self {
        self.options = self.options.permits(permits);
        self
    }

    /// Lets the body of [`run`](Self::run) continue when the lease is lost. The body can check
    /// [`current()`](crate::current). Default: the body is dropped.
    pub fn continue_when_lost(mut self) -> Self {
        self.options = self.options.continue_when_lost();
        self
    }

    /// Sets what [`run_once`](Self::run_once) was asked to do, such as the body of an HTTP request with an idempotency key. Its
    /// SHA-256 is stored with the result. A later call with another fingerprint, or with none, gets
    /// [`LockError::ResultMismatch`].
    ///
    /// Only with `run_once`: the other ways to end this request return [`LockError::InvalidOption`].
    #[cfg(feature = "once")]
    pub fn fingerprint(mut self, request: impl AsRef<[u8]>) -> Self {
        self.fingerprint = Some(fingerprint(&request));
        self
    }

    /// The parts of a request that stores no result.
    fn without_result(self) -> Result<(LockManager, Keys, CallOptions), LockError> {
        #[cfg(feature = "once")]
        if self.fingerprint.is_some() {
            return Err(LockError::invalid_option(
                Some(self.keys.first()),
                "fingerprint",
                "it is compared with that of a remembered result; use `run_once`, or leave it out",
            ));
        }
        Ok((self.manager, self.keys, self.options))
    }

    /// Acquires the lock. If somebody else holds it, waits at most for the time that [`wait`](Self::wait) sets.
    ///
    /// # Errors
    ///
    /// - [`LockError::Conflict`] if somebody else still holds the lock after this time.
    /// - [`LockError::Unavailable`] if the backend gives no clear reply until 1 s after this time; after 11 s if neither the
    ///   request nor the manager sets a wait; within 5 s if the wait is zero.
    /// - [`LockError::Lost`] if a [`reentrant`](Self::reentrant) request would share a lease that is lost.
    /// - [`LockError::InvalidKey`], [`LockError::InvalidOption`], [`LockError::Unsupported`], [`LockError::WrongType`],
    ///   [`LockError::Reentered`] and [`LockError::ShutDown`] at once; their texts say what to do.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: if the future is dropped, a lock that it has acquired, or may have acquired, is released.
    pub async fn acquire(self) -> Result<LockGuard, LockError> {
        let (manager, keys, options) = self.without_result()?;
        let handle = manager.acquire(keys, &options).await?;
        Ok(LockGuard::new(handle))
    }

    /// Acquires the lock if it is free. Returns `None` if somebody else holds it.
    ///
    /// # Errors
    ///
    /// Those of [`acquire`](Self::acquire) without a wait, except for the conflict.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`acquire`](Self::acquire).
    pub async fn try_acquire(self) -> Result<Option<LockGuard>, LockError> {
        match self.wait(Duration::ZERO).acquire().await {
            Ok(guard) => Ok(Some(guard)),
            Err(error) if error.is_conflict() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Acquires the lock, runs `body`, and releases the lock, as an annotated function does. The lease is renewed while the
    /// body runs. If it is lost, the body is dropped.
    ///
    /// # Errors
    ///
    /// Those of [`acquire`](Self::acquire); the body did not run then. [`LockError::Lost`] if the lease was lost before the
    /// body ended.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, first the body is dropped, then the lock is released. Inside a [`shield`](crate::shield), the body
    /// goes on.
    pub async fn run<F: Future>(self, body: F) -> Result<F::Output, LockError> {
        let (manager, keys, options) = self.without_result()?;
        let handle = manager.acquire(keys, &options).await?;
        run::run(handle, options.on_lost, body).await
    }

    /// Runs `body` as [`run`](Self::run) does, unless an earlier call for this key has succeeded in the last `result_ttl`. Then it
    /// returns the result of that call, and does not run.
    ///
    /// The key, or the [`fingerprint`](Self::fingerprint), must contain everything that the result depends on. The first call that returns `Ok` is remembered,
    /// from its end on. An `Err`, a panic, a lost lease and a crash are not: the next call runs, and one that waits runs at once. The
    /// call holds the lock until its result is stored. If that cannot be done within one ttl, an event says so, and the next call runs
    /// again. [`LockManager::forget`] removes a result.
    ///
    /// Needs the feature `queue`. Not on independent servers (redlock).
    ///
    /// ```
    /// # async fn close_books() -> Result<u64, std::io::Error> { Ok(1) }
    /// # async fn example(locks: lock_runtime::LockManager) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// // On every replica, every night. One of them runs it to its end.
    /// let three_days = Duration::from_secs(3 * 24 * 60 * 60);
    /// let rows = locks.lock("nightly:2026-12-22").wait_forever().run_once(three_days, close_books()).await??;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - Those of [`run`](Self::run).
    /// - [`LockError::ResultMismatch`] if the remembered result has another fingerprint.
    /// - [`LockError::UnreadableResult`] if it has another type, or its value could not be serialized.
    /// - [`LockError::InvalidOption`] with [`shared`](Self::shared), [`permits`](Self::permits), [`reentrant`](Self::reentrant) or several
    ///   keys.
    ///
    /// The inner `Result` is that of `body`.
    ///
    /// # Cancel safety
    ///
    /// As [`run`](Self::run). Once `body` has returned `Ok`, its result is stored, also if the future is dropped.
    #[cfg(feature = "once")]
    pub async fn run_once<T, E>(
        self,
        result_ttl: Duration,
        body: impl Future<Output = Result<T, E>>,
    ) -> Result<Result<T, E>, LockError>
    where
        T: serde::Serialize + serde::de::DeserializeOwned,
    {
        let LockRequest {
            manager,
            keys,
            options,
            fingerprint,
        } = self;
        let key = keys.first().clone();
        let contradicts = [
            ("shared", options.shared),
            ("permits", options.permits.is_some_and(|permits| permits > 1)),
            ("reentrant", options.reentrant),
            ("lock_all", keys.are_several()),
        ];
        if let Some((option, _)) = contradicts.into_iter().find(|(_, is_set)| *is_set) {
            return Err(LockError::invalid_option(
                Some(key).as_ref(),
                option,
                format!("a remembered result belongs to one call for one key; leave out `{option}` or `run_once`"),
            ));
        }
        let result_codec = result_codec::<Result<T, E>, T>();
        let spec = ResultSpec {
            function: None,
            fingerprint,
            ttl: result_ttl,
            read_back: result_codec.read_back,
        };
        // Declared before the body, so that the body is dropped before the lock is released.
        let mut handle = None;
        let outcome = manager
            .run_once(key, &options, (spec, result_codec), &mut handle, pin!(body))
            .await;
        run::end(handle, outcome?).await
    }

    /// Runs `work` on one replica at a time, for as long as the replicas live: a projection, a scheduler, or a loop that polls a
    /// feed.
    ///
    /// Waits until this replica has the lock, however long that takes, also while the backend is unavailable or refuses logins.
    /// Then it calls `work`.
    /// If the lease is lost, it drops the future of `work`, waits again, and calls `work` anew, with a new lease and a larger fence.
    /// It returns the output of `work` when that has ended; then another replica leads.
    ///
    /// ```
    /// # async fn project(_lease: &lock_runtime::Lease) {}
    /// # async fn example(locks: lock_runtime::LockManager) {
    /// let leading = tokio::spawn(async move {
    ///     let leads = locks.lock("projector").lead(|lease| async move {
    ///         loop {
    ///             project(&lease).await; // one step; `lease.fence()` protects what it writes
    ///         }
    ///     });
    ///     leads.await
    /// });
    /// # leading.abort();
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`LockError::ShutDown`] at the beginning of [`LockManager::shutdown`], whose grace is for work that comes to an end. The future
    ///   of `work` is dropped, and the next replica leads at once.
    /// - [`LockError::InvalidOption`] with [`wait`](Self::wait) or [`continue_when_lost`](Self::continue_when_lost), which have no meaning
    ///   here.
    /// - The errors of [`acquire`](Self::acquire) that no wait can mend, at once.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, first the future of `work` is dropped, then the lock is released.
    pub async fn lead<F: Future>(self, mut work: impl FnMut(Lease) -> F) -> Result<F::Output, LockError> {
        let (manager, keys, options) = self.without_result()?;
        let options = options.lead(keys.first())?;
        let shutdown = pin!(unconstrained(manager.0.context.closed_to(Caller::Outside)));
        let leading = pin!(async {
            let (mut refusals, mut delays) = (
                LogThrottle::default(),
                JitteredBackoff::new(REFUSED_BACKOFF.0, REFUSED_BACKOFF.1),
            );
            loop {
                let handle = match manager.acquire(keys.clone(), &options).await {
                    Ok(handle) => handle,
                    // A refused login or a missing permission. Nobody would start a standby again when that is over.
                    Err(LockError::Unavailable { reason, .. }) => {
                        let (context, background) = (&manager.0.context, manager.0.background(keys.first())?);
                        if refusals.is_due(background.clock.now()) {
                            telemetry::campaign_refused(keys.first(), context.redact_keys, &reason);
                        }
                        background.sleep(delays.next()).await;
                        continue;
                    }
                    Err(error) => return Err(error),
                };
                let lease = handle.lease().clone();
                match run::run(handle, options.on_lost, async { work(lease).await }).await {
                    Err(LockError::Lost { .. }) => {}
                    ended => return ended,
                }
            }
        });
        match select(shutdown, leading).await {
            Either::Left(_) => Err(LockError::ShutDown {
                key: Some(keys.first().clone()),
            }),
            Either::Right((ended, _)) => ended,
        }
    }
}
