//! Runs many seeds on several threads, and summarizes them.

use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::observer::Tally;
use crate::{Outcome, run};

/// How often the progress is reported.
const PROGRESS: Duration = Duration::from_secs(5);

/// The number of servers to simulate for each seed.
#[derive(Debug, Clone, Copy)]
pub enum Servers {
    /// One server for even seeds, and five for odd seeds.
    Both,
    /// The same number for all seeds.
    Always(usize),
}

/// Seeds to run.
pub struct Batch {
    /// The seeds.
    pub seeds: Range<u64>,
    /// The number of servers for each seed.
    pub servers: Servers,
    /// The number of threads.
    pub threads: usize,
}

/// The results of a batch.
#[derive(Default)]
pub struct Summary {
    /// The number of seeds that were run.
    pub seeds: u64,
    /// The event counts of all runs.
    pub tally: Tally,
    /// The runs that had a violation.
    pub failed: Vec<Outcome>,
    /// The real time that the batch took.
    pub took: Duration,
    simulated: Duration,
}

impl Servers {
    /// Returns the number of servers for this seed.
    pub fn of(self, seed: u64) -> usize {
        match self {
            Self::Both if seed.is_multiple_of(2) => 1,
            Self::Both => 5,
            Self::Always(count) => count,
        }
    }
}

impl Batch {
    /// Runs the seeds until one has a violation. `progress` is called every few seconds.
    pub fn run(&self, progress: impl Fn(String) + Sync) -> Summary {
        let began = Instant::now();
        let (next, stop) = (AtomicU64::new(self.seeds.start), AtomicBool::new(false));
        let shared = Mutex::new((Summary::default(), began));
        std::thread::scope(|scope| {
            for _ in 0..self.threads.max(1) {
                scope.spawn(|| {
                    while !stop.load(Ordering::Relaxed) {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= self.seeds.end {
                            return;
                        }
                        let outcome = run(seed, self.servers.of(seed), false);
                        if !outcome.violations.is_empty() {
                            stop.store(true, Ordering::Relaxed);
                        }
                        let mut shared = shared.lock().unwrap_or_else(PoisonError::into_inner);
                        let (summary, reported) = &mut *shared;
                        summary.add(outcome);
                        if reported.elapsed() > PROGRESS {
                            *reported = Instant::now();
                            progress(summary.progress(&self.seeds, began.elapsed()));
                        }
                    }
                });
            }
        });
        let (mut summary, _) = shared.into_inner().unwrap_or_else(PoisonError::into_inner);
        summary.took = began.elapsed();
        summary
    }
}

impl Summary {
    fn add(&mut self, outcome: Outcome) {
        self.seeds += 1;
        self.simulated += outcome.simulated;
        self.tally.add(&outcome.tally);
        if !outcome.violations.is_empty() {
            self.failed.push(outcome);
        }
    }

    fn progress(&self, seeds: &Range<u64>, took: Duration) -> String {
        format!(
            "{} of {} seeds in {:.0?}: {} acquisitions, {} violations",
            self.seeds,
            seeds.end - seeds.start,
            took,
            self.tally.acquired,
            self.failed.len()
        )
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lost: u64 = self.tally.lost.values().sum();
        writeln!(f, "  {:<40} {:>12}", "seeds", self.seeds)?;
        write!(f, "{}", self.tally)?;
        writeln!(f, "  {:<40} {:>12}", "leases lost, all reasons", lost)?;
        writeln!(f, "  {:<40} {:>12}", "violations", self.failed.len())?;
        let millis = self.took.as_secs_f64() * 1_000.0;
        let each = millis / self.seeds.max(1) as f64;
        writeln!(f, "  {:<40} {:>12.0?}", "simulated time", self.simulated)?;
        write!(f, "  {:<40} {:>9.1} ms", "time for a seed", each)?;
        for outcome in &self.failed {
            write!(
                f,
                "\nseed {} with {} servers has failed; `lock-sim --seed {} --servers {} --trace` prints it",
                outcome.seed, outcome.servers, outcome.seed, outcome.servers
            )?;
            for violation in &outcome.violations {
                write!(f, "\n  {violation}")?;
            }
        }
        Ok(())
    }
}
