//! Small helpers for tests of locked bodies: signals, counters, runtimes and lock state.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lock_runtime::{Lease, LockManager};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

use crate::{eventually, within};

/// A generous timeout that is below the default wait (10 s) and the default ttl (30 s). A test that
/// uses it cannot pass merely because a wait or a lease has run out.
pub const BELOW_DEFAULT_WAIT: Duration = Duration::from_secs(8);
/// A ttl, wait or grace period that outlasts every test.
pub const LONG: Duration = Duration::from_secs(600);

/// Short for [`Duration::from_millis`].
#[must_use]
pub const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Returns the time that the library subtracts from `ttl` to allow for clock drift.
#[must_use]
pub fn drift(ttl: Duration) -> Duration {
    ttl / 100 + ms(2)
}

/// Awaits `future`, which must end within [`BELOW_DEFAULT_WAIT`].
pub async fn soon<F: Future>(what: &str, future: F) -> F::Output {
    within(BELOW_DEFAULT_WAIT, what, future).await
}

/// Returns true if any caller holds `key`.
pub async fn held(manager: &LockManager, key: &str) -> bool {
    manager.inspect(key).await.unwrap().is_some()
}

/// Returns true if `try_acquire` succeeds. The guard is dropped at once.
pub async fn can_acquire(manager: &LockManager, key: &str) -> bool {
    manager.lock(key).try_acquire().await.unwrap().is_some()
}

/// Waits until `key` is free, for at most [`BELOW_DEFAULT_WAIT`].
pub async fn free_soon(manager: &LockManager, key: &str) {
    let what = format!("the lock {key} is free");
    eventually(&what, BELOW_DEFAULT_WAIT, async || !held(manager, key).await).await;
}

/// Returns the lease of the enclosing body.
#[must_use]
pub fn current_lease() -> Lease {
    lock_runtime::current().expect("a body under a lock has a lease")
}

/// Builds a current-thread runtime.
#[must_use]
pub fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Builds a runtime with two worker threads.
#[must_use]
pub fn threaded_runtime() -> Runtime {
    Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
}

/// Pauses a body until the test lets it continue.
#[derive(Clone, Debug, Default)]
pub struct Gate {
    entered: Arc<Notify>,
    opened: Arc<Notify>,
}

impl Gate {
    /// Called by the body: signals that it has started, and waits for [`Gate::open`].
    pub async fn pass(&self) {
        self.entered.notify_one();
        self.opened.notified().await;
    }

    /// Called by the body: signals that it has started, without waiting.
    pub fn signal(&self) {
        self.entered.notify_one();
    }

    /// Called by the test: waits until a body has started.
    pub async fn entered(&self) {
        soon("a body has started", self.entered.notified()).await;
    }

    /// Called by the test: lets one body continue.
    pub fn open(&self) {
        self.opened.notify_one();
    }
}

/// A counter that its clones share.
#[derive(Clone, Debug, Default)]
pub struct Count(Arc<AtomicU32>);

impl Count {
    /// Adds one.
    pub fn add(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns the current value.
    #[must_use]
    pub fn get(&self) -> u32 {
        self.0.load(Ordering::SeqCst)
    }
}
