//! Scenarios `one-key-*`, `processes-*` and `permits`: 64 tasks contend for one key.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::bench::{self, Bench, Measured, float};
use crate::clients;
use crate::clock::{self, micros};
use crate::protocol::{Kind, Outcome, Task};
use crate::report::{Failures, Scenario, statistics};
use crate::server::{Server, Usage};
use crate::worker::Worker;

const VARIANTS: [(&str, Kind); 4] = [
    ("raw redis, polls every 10 ms", Kind::Raw),
    ("rslock, polls every 0 to 10 ms", Kind::RslockTuned),
    ("ours", Kind::Ours),
    ("ours, without hand-off", Kind::OursWithoutHandOff),
];
/// The delay before the common start, so that all workers receive the start time first.
const AHEAD: Duration = Duration::from_millis(30);

#[derive(Clone, Copy)]
struct Load {
    processes: u32,
    /// The number of tasks in each process.
    tasks: u32,
    each: u32,
    body_microseconds: u64,
    /// The number of tasks that may hold the lock at once.
    holders: u32,
}

pub(crate) fn run(bench: &Bench) -> Result<()> {
    for (name, processes, each, body_microseconds, holders) in [
        ("one-key-empty", 1, 31, 0, 1),
        ("one-key-1ms", 1, 8, 1_000, 1),
        ("processes-empty", 4, 31, 0, 1),
        ("processes-1ms", 4, 8, 1_000, 1),
        ("permits", 4, 16, 10_000, clients::PERMITS),
    ] {
        let tasks = 64 / processes;
        let what = format!("{processes} × {tasks} tasks, one key for {holders} at a time, {body_microseconds} µs body");
        let load = Load {
            processes,
            tasks,
            each,
            body_microseconds,
            holders,
        };
        let variants: &[_] = if holders == 1 {
            &VARIANTS
        } else {
            &[("ours", Kind::OursWithPermits)]
        };
        measure(bench, Scenario::new(name, &what).base(variants[0].0), load, variants)?;
    }
    Ok(())
}

fn measure(bench: &Bench, scenario: Scenario, load: Load, variants: &[(&'static str, Kind)]) -> Result<()> {
    if !bench.wants(&scenario.name) {
        return Ok(());
    }
    let mut scenario = scenario
        .figures(&[
            ("acquired", "/s"),
            ("wait p50", "ms"),
            ("wait p99", "ms"),
            ("wait max", "ms"),
            ("p99 / fair", ""),
            ("in use", "%"),
            ("client CPU", "µs/hold"),
            ("server CPU", "µs/hold"),
            ("reads", "/hold"),
        ])
        .samples("ms from the call to the body")
        .note("Fair is the number of tasks times the mean length of a body.");
    let server = bench.server();
    // Each hold takes at least a round trip. To limit the run time, reduce the calls per task but
    // keep the number of tasks.
    let tasks = load.processes * load.tasks;
    let turns = bench.steps(tasks * load.each / load.holders, 1);
    let load = Load {
        each: (turns * load.holders).div_ceil(tasks),
        ..load
    };
    let rounds = if bench.rtt().is_some() { 1 } else { bench.size(3, 1) };
    bench.rounds(&mut scenario, rounds, &super::names(variants), |variant| {
        let workers = prepared(&server, super::kind(variants, variant)?, load)?;
        let before = server.usage();
        let outcomes = together(workers)?;
        figures(&outcomes, server.usage().since(before), load)
    });
    bench.finish(scenario)
}

/// Starts and warms up the workers, and empties the server.
fn prepared(server: &Server, kind: Kind, load: Load) -> Result<Vec<Worker>> {
    let task = Task::OneKey {
        tasks: load.tasks,
        each: load.each,
        body_microseconds: load.body_microseconds,
    };
    let start = |_| bench::start(std::slice::from_ref(server), kind, task.clone());
    let mut workers = (0..load.processes).map(start).collect::<Result<Vec<_>>>()?;
    workers.iter_mut().try_for_each(Worker::ready)?;
    server.clear();
    Ok(workers)
}

/// Starts all workers at the same time, and waits for their outcomes.
fn together(mut workers: Vec<Worker>) -> Result<Vec<Outcome>> {
    let begin = clock::now() + u64::try_from(AHEAD.as_nanos())?;
    workers.iter_mut().try_for_each(|worker| worker.go(begin))?;
    workers.into_iter().map(Worker::outcome).collect()
}

fn figures(outcomes: &[Outcome], used: Usage, load: Load) -> Result<Measured> {
    let waits: Vec<_> = outcomes
        .iter()
        .flat_map(|outcome| &outcome.samples)
        .map(|wait| wait / 1e3)
        .collect();
    let mut bodies: Vec<_> = outcomes.iter().flat_map(|outcome| outcome.bodies.clone()).collect();
    bodies.sort_unstable();
    let mut failures = Failures::default();
    for outcome in outcomes {
        failures.add(&outcome.failures);
    }
    let first = bodies.first().with_context(|| failures.to_string())?.0;
    let last = bodies.iter().map(|body| body.1).max().context("no body has run")?;
    let wall = micros(first, last);
    let inside: f64 = bodies.iter().map(|(entered, left)| micros(*entered, *left)).sum();
    let holds = float(bodies.len() as u64);
    let fair = f64::from(load.processes * load.tasks) * inside / holds / 1e3 / f64::from(load.holders);
    let mut intervals: Vec<_> = bodies.iter().map(|(entered, left)| *entered..*left).collect();
    let overlaps = lock_tests::holds::overlaps(&mut intervals, load.holders as usize).len();
    ensure!(
        overlaps == 0,
        "{overlaps} bodies ran at the same time as too many others"
    );
    let processor: u64 = outcomes.iter().map(|outcome| outcome.processor).sum();
    let part = |part| statistics::percentile(&waits, part).unwrap_or(f64::NAN);
    let mut figures = vec![
        ("acquired", holds / (wall / 1e6)),
        ("wait p50", part(0.5)),
        ("wait p99", part(0.99)),
        ("wait max", part(1.0)),
        ("in use", 100.0 * inside / wall / f64::from(load.holders)),
        ("client CPU", float(processor) / 1e3 / holds),
        ("server CPU", used.processor / 1e3 / holds),
        ("reads", used.reads / holds),
    ];
    if load.body_microseconds > 0 {
        figures.push(("p99 / fair", part(0.99) / fair));
    }
    Ok(Measured {
        figures,
        samples: waits,
        failures,
    })
}

#[cfg(test)]
mod tests {

    use super::{Load, figures};
    use crate::protocol::Outcome;
    use crate::server::Usage;

    #[test]
    fn utilization_and_fairness_are_computed_from_bodies() {
        let process = |bodies: &[(u64, u64)]| Outcome {
            samples: vec![4000.0, 2000.0],
            bodies: bodies
                .iter()
                .map(|(from, to)| (from * 1_000_000, to * 1_000_000))
                .collect(),
            ..Outcome::default()
        };
        // Four bodies of 2 ms each keep the lock in use for 8 of 10 ms.
        let outcomes = [process(&[(0, 2), (4, 6)]), process(&[(2, 4), (8, 10)])];
        let load = Load {
            processes: 2,
            tasks: 1,
            each: 2,
            body_microseconds: 2000,
            holders: 1,
        };
        let used = Usage {
            processor: 0.0,
            reads: 8.0,
        };
        let measured = figures(&outcomes, used, load).unwrap();
        let figure = |name| measured.figures.iter().find(|(figure, _)| *figure == name).unwrap().1;
        assert_eq!(figure("in use"), 80.0);
        assert_eq!(figure("acquired"), 400.0);
        assert_eq!(figure("p99 / fair"), 1.0);
        assert_eq!(figure("reads"), 2.0);
    }
}
