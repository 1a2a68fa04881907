//! What all scenarios share: the options, the rounds, and running a worker.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::clock;
use crate::flags::Options;
use crate::protocol::{Kind, Outcome, Task, Workload};
use crate::report::{Failures, Scenario, save, statistics};
use crate::server::{Server, Usage};
use crate::worker::Worker;

/// The timeout for one worker.
pub(crate) const LIMIT: Duration = Duration::from_secs(120);
/// The fewest steps that give a useful median.
const MIN_STEPS: u32 = 5;
/// With a simulated round-trip time, results hardly vary, so a few rounds are enough.
const MAX_ROUNDS_WITH_RTT: usize = 3;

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

    /// The folder for the results.
    pub(crate) fn folder(&self) -> &Path {
        &self.options.folder
    }

    /// The round-trip time to the servers; `None` on loopback.
    pub(crate) fn rtt(&self) -> Option<Duration> {
        self.options.rtt
    }

    /// Starts an empty Redis server, behind a proxy if there is a round-trip time.
    pub(crate) fn server(&self) -> Server {
        Server::start(self.rtt())
    }

    /// Returns `quick` with `--quick`, and `full` otherwise.
    pub(crate) fn size<T>(&self, full: T, quick: T) -> T {
        if self.options.quick { quick } else { full }
    }

    /// Limits `count` so that the steps take only a few seconds. Each step needs `round_trips`.
    pub(crate) fn steps(&self, count: u32, round_trips: u32) -> u32 {
        let Some(rtt) = self.rtt() else {
            return count;
        };
        let budget = Duration::from_secs(self.size(3, 1));
        let affordable = budget.div_duration_f64(rtt * round_trips) as u32;
        affordable.max(MIN_STEPS).min(count)
    }

    /// Returns the number of warm-up calls. With a simulated round-trip time, two are enough to
    /// connect and load the scripts.
    pub(crate) fn warm_up(&self, count: u32) -> u32 {
        if self.rtt().is_some() { 2 } else { count }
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
        let rounds = self.rtt().map_or(rounds, |_| rounds.min(MAX_ROUNDS_WITH_RTT));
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
                        variant.sample(&measured.samples);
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
    pub(crate) samples: Vec<f64>,
    pub(crate) failures: Failures,
}

impl Measured {
    /// Figures without samples.
    pub(crate) fn of(figures: &[(&'static str, f64)]) -> Measured {
        Measured {
            figures: figures.to_vec(),
            ..Measured::default()
        }
    }

    /// p50, p99 and the mean of these samples.
    pub(crate) fn distribution(samples: Vec<f64>, failures: Failures) -> Measured {
        let part = |part| statistics::percentile(&samples, part).unwrap_or(f64::NAN);
        let mean = statistics::mean(&samples).unwrap_or(f64::NAN);
        Measured {
            figures: vec![("p50", part(0.5)), ("p99", part(0.99)), ("mean", mean)],
            samples,
            failures,
        }
    }

    /// Adds the server's CPU time and socket reads per call.
    pub(crate) fn on_server(mut self, used: Usage, calls: f64) -> Measured {
        self.figures.push(("server CPU", used.processor / 1e3 / calls));
        self.figures.push(("reads", used.reads / calls));
        self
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

/// Runs one worker on an empty server. Returns its outcome, and the server's usage after the
/// warm-up.
pub(crate) fn once(server: &Server, kind: Kind, task: Task) -> Result<(Outcome, Usage)> {
    server.clear();
    let mut worker = start(std::slice::from_ref(server), kind, task)?;
    worker.ready()?;
    let before = server.usage();
    worker.go(clock::now())?;
    Ok((worker.outcome()?, server.usage().since(before)))
}

/// Starts a worker.
pub(crate) fn start(servers: &[Server], client: Kind, task: Task) -> Result<Worker> {
    let workload = Workload {
        client,
        servers: servers.iter().map(Server::url).collect(),
        rtt: servers.first().and_then(|server| server.rtt).unwrap_or_default(),
        task,
    };
    Worker::start(&std::env::current_exe()?, &["work"], &workload)
}

/// Returns the latency (p50, p99, mean) and the client's CPU time per call.
pub(crate) fn latency(outcome: &Outcome) -> Measured {
    let mut measured = Measured::distribution(outcome.samples.clone(), outcome.failures.clone());
    let processor = float(outcome.processor) / 1e3 / count(outcome);
    measured.figures.push(("client CPU", processor));
    measured
}

/// Returns the number of successful calls.
pub(crate) fn count(outcome: &Outcome) -> f64 {
    float(outcome.count)
}

pub(crate) fn float(number: u64) -> f64 {
    number as f64
}

#[cfg(test)]
mod tests {

    use std::time::Duration;

    use super::{Bench, MIN_STEPS};
    use crate::flags::Options;

    fn bench(milliseconds: Option<u64>) -> Bench {
        Bench::new(Options {
            folder: "unused".into(),
            only: None,
            quick: false,
            baseline: None,
            rtt: milliseconds.map(Duration::from_millis),
        })
    }

    #[test]
    fn longer_round_trip_reduces_sequential_steps() {
        let steps = [None, Some(0), Some(40), Some(1000)].map(|rtt| bench(rtt).steps(3000, 2));
        assert_eq!(steps, [3000, 3000, 37, MIN_STEPS]);
    }
}
