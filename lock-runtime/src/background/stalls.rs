//! Measures for how long the background thread does not run, as in a stopped process or on a
//! suspended machine. A timeout that is spent that way says nothing about the server.

use std::pin::pin;
use std::time::Duration;

use crate::background::clock::BootInstant;
use crate::background::runtime::BackgroundRuntime;

/// How often a pending future looks at the clock. Up to this much of each stall goes unnoticed.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Any timer can be this late.
const JITTER: Duration = Duration::from_millis(50);

pub(crate) struct Timed<T> {
    pub(crate) output: T,
    pub(crate) ended: BootInstant,
    /// For how long the thread has not run, at least.
    pub(crate) stalled: Duration,
}

impl BackgroundRuntime {
    /// Awaits `future`, which has begun at `began`. Poll this on the background thread, because a
    /// caller that is not polled would look like a stall.
    pub(crate) async fn measure_stalls<F: Future>(&self, began: BootInstant, future: F) -> Timed<F::Output> {
        let mut future = pin!(future);
        let mut now = began;
        let mut stalled = Duration::ZERO;
        loop {
            let due = now.plus(CHECK_INTERVAL);
            let output = match self.timeout_at(due, &mut future).await {
                Ok(output) => Some(output),
                // Every timeout now expires at once.
                Err(_) if self.is_stopped() => Some((&mut future).await),
                Err(_) => None,
            };
            now = self.clock.now();
            if now > due.plus(JITTER) {
                stalled += now.since(due);
            }
            if let Some(output) = output {
                return Timed {
                    output,
                    ended: now,
                    stalled,
                };
            }
        }
    }
}
