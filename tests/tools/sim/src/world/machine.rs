//! A client process. It has its own runtime, which the simulation advances step by step, or pauses.

use std::future::Future;
use std::time::Duration;

use tokio::runtime::{Builder, EnterGuard, Runtime};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The true time inside a process. It does not drift, and it jumps ahead after a pause.
#[derive(Debug, Clone, Copy)]
pub struct TrueClock {
    /// The true time and the runtime's time at the start of the process.
    began: (Duration, Instant),
}

impl TrueClock {
    /// Returns the true time. It must be called inside the process.
    pub fn now(self) -> Duration {
        self.began.0 + Instant::now().duration_since(self.began.1)
    }
}

/// A process.
pub(super) struct Machine {
    runtime: Runtime,
    /// The time up to which it has run.
    now: Duration,
    paused_until: Duration,
    pub(super) main: Option<JoinHandle<()>>,
}

impl Machine {
    /// Starts a process at the true time `now`.
    pub(super) fn start<F>(now: Duration, main: impl FnOnce(TrueClock) -> F) -> std::io::Result<Self>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // No I/O driver, because nothing may depend on the real machine.
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build()?;
        // Align the clock with a tick of the timer.
        let began = runtime.block_on(async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            Instant::now()
        });
        let clock = TrueClock { began: (now, began) };
        let main = Some(runtime.spawn(main(clock)));
        Ok(Self {
            runtime,
            now,
            paused_until: now,
            main,
        })
    }

    /// Pauses the process until the true time `until`.
    pub(super) fn pause(&mut self, until: Duration) {
        self.paused_until = self.paused_until.max(until);
    }

    /// Whether the process has been running for two steps. Just after a pause, its timers may be late.
    pub(super) fn is_awake(&self, now: Duration, step: Duration) -> bool {
        self.paused_until + 2 * step < now
    }

    /// Runs the process up to `now`, unless it is paused.
    pub(super) fn run_to(&mut self, now: Duration, step: Duration) {
        if now < self.paused_until {
            return;
        }
        let behind = now.saturating_sub(self.now);
        self.now = now;
        self.runtime.block_on(async {
            if behind > step {
                // After a pause, its clock jumps ahead.
                tokio::time::advance(behind.saturating_sub(step)).await;
            }
            tokio::time::sleep(behind.min(step)).await;
        });
    }

    /// Runs the process for `time` without a network. Returns the number of tasks still alive.
    pub(super) fn tasks_after(&self, time: Duration) -> usize {
        self.runtime.block_on(async { tokio::time::sleep(time).await });
        self.runtime.metrics().num_alive_tasks()
    }

    /// Enters the process's runtime.
    pub(super) fn enter(&self) -> EnterGuard<'_> {
        self.runtime.enter()
    }

    /// Returns whether the main task has ended, or an error if it panicked.
    pub(super) fn has_ended(&mut self) -> Result<bool, String> {
        match &mut self.main {
            Some(main) if main.is_finished() => {
                let ended = self.runtime.block_on(main);
                self.main = None;
                ended.map(|()| true).map_err(|error| error.to_string())
            }
            Some(_) => Ok(false),
            None => Ok(true),
        }
    }
}
