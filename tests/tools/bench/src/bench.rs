//! What all scenarios share: the options and the rounds.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::flags::Options;
use crate::report::{Failures, Scenario, save};

/// The timeout for one worker.
pub(crate) const LIMIT: Duration = Duration::from_secs(180);
/// The fewest steps that give a useful median.
const MIN_STEPS: u32 = 5;
/// The round-trip times within a zone, and between the zones of a region.
const NEARBY: [Duration; 2] = [Duration::from_micros(250), Duration::from_millis(1)];

/// One run of the benchmark.
pub(crate) struct Bench {
    options: Options,
    started: Instant,
}

impl Bench {
    pub(crate) fn new(options: Options) -> Bench {
        Bench {
            options,
            started: Instant::now(),
        }
    }

    /// Whether `--only` selects this scenario.
    pub(crate) fn wants(&self, scenario: &str) -> bool {
        self.options
            .only
            .as_deref()
            .is_none_or(|only| scenario.starts_with(only))
    }

    /// Prints a line of progress.
    pub(crate) fn log(&self, text: &str) {
        println!("[{:>4} s] {text}", self.started.elapsed().as_secs());
    }

    /// The git revision to compare with.
    pub(crate) fn baseline(&self) -> Option<&str> {
        self.options.baseline.as_deref()
    }

    /// The sources of that revision.
    pub(crate) fn baseline_root(&self) -> Option<&Path> {
        self.options.baseline_root.as_deref()
    }

    /// The folder for the results.
    pub(crate) fn folder(&self) -> &Path {
        &self.options.folder
    }

    /// The round-trip times of a scenario for a nearby server.
    pub(crate) fn distances(&self) -> Vec<Duration> {
        self.rtt().map_or(NEARBY.to_vec(), |rtt| vec![rtt])
    }

    /// The round-trip time that replaces each scenario's own.
    pub(crate) fn rtt(&self) -> Option<Duration> {
        self.options.rtt
    }

    /// Returns `quick` with `--quick`, and `full` otherwise.
    pub(crate) fn size<T>(&self, full: T, quick: T) -> T {
        if self.options.quick { quick } else { full }
    }

    /// Returns the length of a throughput round. It leaves each task time for several calls.
    pub(crate) fn window(&self) -> Duration {
        let calls = self.rtt().unwrap_or_default() * 2 * MIN_STEPS;
        Duration::from_millis(self.size(1000, 500)).max(calls)
    }

    /// Runs each variant once in each round. A variant that fails is left out of later rounds.
    pub(crate) fn rounds(
        &self,
        scenario: &mut Scenario,
        rounds: usize,
        variants: &[&'static str],
        mut run: impl FnMut(&'static str) -> Result<Measured>,
    ) {
        for round in 1..=rounds {
            // Alternate the order, so that no variant always follows the same one.
            let mut order = variants.to_vec();
            if round % 2 == 0 {
                order.reverse();
            }
            for name in order {
                if scenario.variant(name).failed.is_some() {
                    continue;
                }
                let outcome = match run(name) {
                    Ok(measured) => {
                        let variant = scenario.variant(name);
                        variant.round(&measured.figures);
                        variant.failures.add(&measured.failures);
                        measured.words()
                    }
                    Err(error) => {
                        scenario.variant(name).failed = Some(format!("{error:#}"));
                        format!("FAILED: {error:#}")
                    }
                };
                self.log(&format!(
                    "{:<22} {round:>2}/{rounds:<2}  {name:<32} {outcome}",
                    scenario.name
                ));
            }
        }
    }

    /// Saves and prints the scenario's results.
    pub(crate) fn finish(&self, mut scenario: Scenario) -> Result<()> {
        scenario.rtt = self.rtt();

        save(self.folder(), &scenario)
    }
}

/// The figures of one variant in one round.
#[derive(Default)]
pub(crate) struct Measured {
    pub(crate) figures: Vec<(&'static str, f64)>,
    pub(crate) failures: Failures,
}

impl Measured {
    pub(crate) fn of(figures: &[(&'static str, f64)]) -> Measured {
        Measured {
            figures: figures.to_vec(),
            ..Measured::default()
        }
    }

    fn words(&self) -> String {
        let shown = self.figures.iter().take(3);
        let mut words: Vec<_> = shown.map(|(name, value)| format!("{name} {value:.2}")).collect();
        if !self.failures.is_empty() {
            words.push(self.failures.to_string());
        }
        words.join(", ")
    }
}

pub(crate) fn float(number: u64) -> f64 {
    number as f64
}
