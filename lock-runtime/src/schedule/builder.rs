//! [`Schedule`]: the key and the options of a periodic job.

use std::panic::Location;
use std::time::Duration;

use crate::key::Key;
use crate::manager::LockManager;
use crate::options::CallOptions;

/// A periodic job, which [`LockManager::schedule`] creates. Every replica starts it with the same
/// key, and one of them runs it at each tick.
///
/// Start it with [`every`](Self::every), or with `cron` (feature `cron`). See
/// [`guide::leaders`](crate::guide::leaders).
///
/// ```
/// # async fn write_report(_: std::time::SystemTime) -> std::io::Result<()> { Ok(()) }
/// # async fn example(locks: lock_runtime::LockManager) -> Result<(), lock_runtime::LockError> {
/// use std::time::Duration;
///
/// locks.schedule("report").attempts_per_tick(3).every(Duration::from_secs(3600), write_report).await
/// # }
/// ```
#[must_use = "a schedule does nothing until `every` or `cron` is awaited"]
#[derive(Debug, Clone)]
pub struct Schedule {
    pub(super) manager: LockManager,
    pub(super) key: Key,
    pub(super) options: CallOptions,
    pub(super) max_attempts: u32,
    pub(super) retry_delay: Option<Duration>,
}

impl LockManager {
    /// Creates a periodic job. The key is that of a lock. It is used as is, and is validated when
    /// the schedule starts.
    ///
    /// ```
    /// # async fn delete_expired(_: std::time::SystemTime) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(locks: lock_runtime::LockManager) {
    /// let minute = std::time::Duration::from_secs(60);
    /// tokio::spawn(locks.schedule("sweep").every(minute, delete_expired));
    /// # }
    /// ```
    #[track_caller]
    pub fn schedule(&self, key: impl Into<Key>) -> Schedule {
        Schedule {
            manager: self.clone(),
            key: key.into(),
            options: CallOptions::for_schedule(Location::caller()),
            max_attempts: u32::MAX,
            retry_delay: None,
        }
    }
}

impl Schedule {
    /// Limits how often [`every`](Self::every) or `cron` runs the job for one tick, across all
    /// replicas. The limit must be at least one. Default: attempts continue until the next tick is
    /// due.
    ///
    /// A run that crashes, or whose future is dropped, counts as an attempt. A run that
    /// [`shutdown`](crate::LockManager::shutdown) stops does not, so end a schedule with that.
    /// Neither does a run that fails after the shutdown has refused a call, which may be the cause.
    ///
    /// An outage just before the run can also use up an attempt. With a limit of 1, the tick may
    /// then not run at all.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # async fn example(locks: lock_runtime::LockManager) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn send_report() -> std::io::Result<()> { Ok(()) }
    /// let hour = Duration::from_secs(3600);
    /// locks.schedule("report").attempts_per_tick(3).every(hour, |_| send_report()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn attempts_per_tick(mut self, attempts: u32) -> Self {
        self.max_attempts = attempts;
        self
    }

    /// Sets the pause between a tick's first failure and its next attempt, on any replica. As for
    /// jobs, it doubles after each failure until it reaches a minute, and a delay of a minute or
    /// more does not grow. It has no jitter. It must be above zero, and at most 100 years.
    ///
    /// By default, the pause grows from 1 s to an hour. So for a tick that keeps failing, a short
    /// delay means more attempts than the default does.
    ///
    /// After a crash, the pause counts from the start of the run. The next tick does not wait for
    /// it.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let schedule = locks.schedule("digest").retry_delay(Duration::from_secs(900));
    /// ```
    pub fn retry_delay(mut self, delay: Duration) -> Self {
        self.retry_delay = Some(delay);
        self
    }

    /// Sets the name under which the schedule appears in metrics and in
    /// [`Holder::function`](crate::Holder::function), as
    /// [`LockRequest::name`](crate::LockRequest::name) does. Default: the source file that calls
    /// [`schedule`](LockManager::schedule).
    ///
    /// ```
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let schedule = locks.schedule("report").name("report");
    /// ```
    pub fn name(mut self, name: &'static str) -> Self {
        self.options = self.options.named(name);
        self
    }

    /// Sets how long the lease of a run lives without renewal. If its replica is killed, another
    /// one repeats the run after this time. Minimum: 100 ms. Default: the manager's ttl (30 s
    /// unless changed).
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let schedule = locks.schedule("report").ttl(Duration::from_secs(10));
    /// ```
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options = self.options.ttl(ttl);
        self
    }

    /// Sets the range of the delay between the attempts to acquire the lock, once a holder that is
    /// not a run has kept it busy for 10 s. Default: 20 ms to 500 ms. It affects neither the wait
    /// for another replica's run, nor the [retries](Self::retry_delay) of a failed run.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let schedule = locks.schedule("report").backoff(Duration::from_millis(50), Duration::from_secs(2));
    /// ```
    pub fn backoff(mut self, min: Duration, max: Duration) -> Self {
        self.options = self.options.backoff(min, max);
        self
    }

    /// Sets how often the lease is renewed. Default: a third of the ttl. At least 1 ms, at most
    /// half of the ttl.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let schedule = locks.schedule("report").renew_every(Duration::from_secs(2));
    /// ```
    pub fn renew_every(mut self, period: Duration) -> Self {
        self.options = self.options.renew_every(period);
        self
    }

    /// Turns renewal off: a run is dropped after one ttl, unless it calls
    /// [`Lease::extend`](crate::Lease::extend).
    ///
    /// ```
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let schedule = locks.schedule("report").never_renew();
    /// ```
    pub fn never_renew(mut self) -> Self {
        self.options = self.options.never_renew();
        self
    }

    /// Limits how long a run takes. After this time its lease is lost, so the run is dropped and
    /// counts as failed. Must be at least an explicit [`ttl`](Self::ttl); the default ttl is
    /// shortened to fit. Default: no limit.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # let locks = lock_runtime::LockManager::in_memory();
    /// let schedule = locks.schedule("report").max_hold(Duration::from_secs(3600));
    /// ```
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.options = self.options.max_hold(max_hold);
        self
    }
}
