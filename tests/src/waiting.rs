//! Waits for a condition with a deadline, instead of a fixed sleep.

use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lock_runtime::{Lease, LockManager};

/// Stalls of the machine extend a deadline by at most this much, so that a hanging test still fails.
const MAX_STALL: Duration = Duration::from_secs(20);
/// The timeout for something that should happen at once. It allows for a busy machine.
pub const SOON: Duration = Duration::from_secs(2);
/// The timeout for something that only has to happen eventually.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until `condition` is true; panics with `what` when it is not within `deadline`.
///
/// A [`Stopwatch`] measures the time. The condition is checked once more after the deadline, in
/// case the machine was paused.
pub async fn eventually(what: &str, deadline: Duration, mut condition: impl AsyncFnMut() -> bool) {
    let stopwatch = Stopwatch::start();
    loop {
        let last = stopwatch.elapsed() > deadline;
        if condition().await {
            return;
        }
        assert!(!last, "not within {deadline:?}: {what}");
        tokio::time::sleep(stopwatch.poll_interval()).await;
    }
}

/// [`eventually`] for code outside a runtime.
pub fn eventually_blocking(what: &str, deadline: Duration, mut condition: impl FnMut() -> bool) {
    let stopwatch = Stopwatch::start();
    loop {
        let last = stopwatch.elapsed() > deadline;
        if condition() {
            return;
        }
        assert!(!last, "not within {deadline:?}: {what}");
        std::thread::sleep(stopwatch.poll_interval());
    }
}

/// Measures time, excluding the stalls of a busy machine. Use it to check the library's time limits.
///
/// If the test has paused tokio's clock, the time that this clock skips counts too.
#[derive(Debug)]
pub struct Stopwatch {
    start: Instant,
    tokio_start: tokio::time::Instant,
    stalled_before: Duration,
    /// The directory in `/proc` of the thread that started the stopwatch. Only Linux has it.
    thread: Option<PathBuf>,
    cpu_wait_before: Duration,
}

impl Stopwatch {
    /// Measures from now on.
    pub fn start() -> Stopwatch {
        let thread = std::fs::canonicalize("/proc/thread-self").ok();
        Stopwatch {
            stalled_before: stood_still(),
            cpu_wait_before: thread.as_deref().and_then(total_cpu_wait).unwrap_or_default(),
            thread,
            start: Instant::now(),
            tokio_start: tokio::time::Instant::now(),
        }
    }

    /// The time since the start, minus [`Stopwatch::stalled`]. Use it only to check upper bounds.
    pub fn elapsed(&self) -> Duration {
        // In this order, tokio's clock is ahead only if it has skipped time.
        let (tokio, real) = (self.tokio_start.elapsed(), self.start.elapsed());
        if tokio > real {
            return tokio;
        }
        real.saturating_sub(self.stalled())
    }

    /// The interval grows with the time waited, because each check may send a request.
    fn poll_interval(&self) -> Duration {
        (self.tokio_start.elapsed() / 8).clamp(Duration::from_millis(5), Duration::from_millis(40))
    }

    /// Estimates how long the machine has stalled, or the starting thread has waited for a CPU.
    pub fn stalled(&self) -> Duration {
        // Tripled, because the test, the library and the server may each be delayed.
        let overslept = 3 * stood_still().saturating_sub(self.stalled_before);
        // The scheduler prefers threads that sleep, so one that computes can wait much longer.
        let cpu_wait = self.thread.as_deref().and_then(total_cpu_wait).unwrap_or_default();
        let cpu_wait = cpu_wait.saturating_sub(self.cpu_wait_before);
        overslept.max(cpu_wait).min(MAX_STALL)
    }
}

/// Returns the total time for which `thread` was ready to run but had no CPU.
/// See <https://docs.kernel.org/scheduler/sched-stats.html>.
fn total_cpu_wait(thread: &Path) -> Option<Duration> {
    let statistics = std::fs::read_to_string(thread.join("schedstat")).ok()?;
    statistics.split(' ').nth(1)?.parse().ok().map(Duration::from_nanos)
}

/// Returns the total time by which a background thread has overslept since the first call.
fn stood_still() -> Duration {
    const SLEEP: Duration = Duration::from_millis(10);
    static MICROS: AtomicU64 = AtomicU64::new(0);
    static WATCHER: Once = Once::new();
    WATCHER.call_once(|| {
        std::thread::spawn(|| {
            loop {
                let start = Instant::now();
                std::thread::sleep(SLEEP);
                let late = start.elapsed().saturating_sub(SLEEP).as_micros();
                MICROS.fetch_add(u64::try_from(late).unwrap_or(u64::MAX), Ordering::Relaxed);
            }
        });
    });
    Duration::from_micros(MICROS.load(Ordering::Relaxed))
}

/// Awaits `future`, which must take no longer than `bound`, plus any time that the machine stalled.
pub async fn within<T>(bound: Duration, what: &str, future: impl Future<Output = T>) -> T {
    let start = Stopwatch::start();
    let output = tokio::time::timeout(bound + MAX_STALL, future).await;
    let took = start.elapsed();
    let output =
        output.unwrap_or_else(|_| panic!("{what}: no reply after {:?}, not within {bound:?}", bound + MAX_STALL));
    assert!(took <= bound, "{what}: took {took:?}, not within {bound:?}");
    output
}

/// Waits for two confirmed renewals, which proves that at least one was sent after this call.
pub async fn until_renewed(lease: &Lease) {
    let mut last = lease.remaining();
    let mut renewals = 0;
    eventually("two renewals are confirmed", TIMEOUT, async || {
        lease.ensure_held().unwrap();
        let before = std::mem::replace(&mut last, lease.remaining());
        renewals += u32::from(last > before);
        renewals == 2
    })
    .await;
}

/// Polls `call` until `reached` completes, and panics if `call` completes first. Unlike a timeout,
/// this stops the call at a known point.
pub async fn poll_until(call: impl Future, reached: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        _ = call => panic!("the call has ended too early"),
        () = reached => {}
    }
}

/// Waits until the backend lists a waiter for `key`.
pub async fn until_waited_for(locks: &LockManager, key: &str) {
    let has_waiter = async || {
        locks
            .inspect(key)
            .await
            .unwrap()
            .is_some_and(|holder| holder.waiters() > 0)
    };
    eventually("a call waits", TIMEOUT, has_waiter).await;
}
