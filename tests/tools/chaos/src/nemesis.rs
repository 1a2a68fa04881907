//! Injects faults. One thread breaks the servers and one the clients, each with its own seed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use fastrand::Rng;

use crate::clients::Clients;
use crate::jobs::Jobs;
use crate::record::Shared;
use crate::servers::{Fault, Servers};

/// The length of a fault, and of the pause between two faults, in milliseconds.
const BROKEN: std::ops::Range<u64> = 200..4000;
const CALM: std::ops::Range<u64> = 200..2000;

/// A shorter fault would have no effect.
const SHORTEST: Duration = Duration::from_millis(200);

/// The period in which faults are injected.
pub(crate) struct Span<'a> {
    start: Instant,
    length: Duration,
    /// Set when one thread has ended, so that the other one stops too.
    stop: &'a AtomicBool,
}

impl<'a> Span<'a> {
    pub(crate) fn new(length: Duration, stop: &'a AtomicBool) -> Self {
        Span {
            start: Instant::now(),
            length,
            stop,
        }
    }

    pub(crate) fn passed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Picks the length of the next fault, or returns `None` when the time is up. A short run gets
    /// shorter faults, so that it still has several.
    fn fault(&self, random: &mut Rng) -> Option<Duration> {
        let left = self.length.saturating_sub(self.passed());
        let drawn = Duration::from_millis(random.u64(BROKEN));
        let over = left < SHORTEST || self.stop.load(Ordering::SeqCst);
        (!over).then_some(drawn.min(self.length / 5).min(left))
    }

    /// Sleeps between two faults.
    fn calm(&self, random: &mut Rng) {
        let drawn = Duration::from_millis(random.u64(CALM));
        thread::sleep(
            drawn
                .min(self.length / 12)
                .min(self.length.saturating_sub(self.passed())),
        );
    }
}

/// Injects these faults into the servers until the time is up.
pub(crate) fn break_servers(
    servers: &mut dyn Servers,
    mut jobs: Option<&mut Jobs>,
    faults: &[Fault],
    span: &Span<'_>,
    mut random: Rng,
    record: &Shared,
) -> Result<()> {
    // Each kind of fault occurs once before any is repeated.
    let mut turns: Vec<Fault> = Vec::new();
    span.calm(&mut random);
    while let Some(length) = span.fault(&mut random) {
        if turns.is_empty() {
            turns = faults.to_vec();
            random.shuffle(&mut turns);
        }
        let Some(fault) = turns.pop() else { break };
        if let Some(jobs) = &jobs {
            jobs.prepare_for(fault);
        }
        let what = servers
            .inject(fault, length, &mut random)
            .with_context(|| format!("while injecting `{}`", fault.name()))?;
        record.lock().record_fault(&fault.name(), what);
        if let Some(jobs) = &mut jobs {
            jobs.check_after(fault)?;
        }
        span.calm(&mut random);
    }
    Ok(())
}

/// Kills and pauses clients until the time is over.
pub(crate) fn break_clients(clients: &mut Clients, span: &Span<'_>, mut random: Rng, record: &Shared) -> Result<()> {
    span.calm(&mut random);
    while let Some(length) = span.fault(&mut random) {
        if random.u8(..3) == 0 {
            clients.kill_one(&mut random)?;
            record.lock().record_fault("kill a client", "kill a client".to_owned());
        } else {
            clients.pause_one(length, &mut random);
            let what = format!("pause a client ({:.1} s)", length.as_secs_f64());
            record.lock().record_fault("pause a client", what);
        }
        span.calm(&mut random);
    }
    Ok(())
}
