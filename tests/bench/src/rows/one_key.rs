//! One key that everybody wants: tasks of one process, and of four.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::bench::{self, Bench, Measured, float};
use crate::clients;
use crate::clock::{self, micros};
use crate::job::{Kind, Outcome, Task};
use crate::report::{Failures, Row, statistics};
use crate::server::{Server, Usage};
use crate::worker::Worker;

const RAW: &str = "raw redis, polls each 10 ms";
const RSLOCK: &str = "rslock, polls each 0 to 10 ms";
const OURS: &str = "ours";
const PERMITS: &str = "ours, `permits(4)`";
const WITHOUT: &str = "ours, without hand-off";
const VARIANTS: [(&str, Kind); 5] = [
    (RAW, Kind::Raw),
    (RSLOCK, Kind::RslockTuned),
    ("prototype: queue and direct grant", Kind::Grant),
    (OURS, Kind::Ours),
    (WITHOUT, Kind::OursWithoutHandOff),
];
/// Time for all processes to hear when to begin.
const AHEAD: Duration = Duration::from_millis(30);

/// Who wants the key, how often, and for how long.
#[derive(Clone, Copy)]
struct Load {
    processes: u32,
    /// In each process.
    tasks: u32,
    each: u32,
    body_microseconds: u64,
    /// How many may have the key at the same time.
    holders: u32,
}

pub(crate) fn run(bench: &Bench) -> Result<()> {
    let one = |each, body_microseconds| Load {
        processes: 1,
        tasks: 64,
        each,
        body_microseconds,
        holders: 1,
    };
    let four = |each, body_microseconds| Load {
        processes: 4,
        tasks: 16,
        each,
        body_microseconds,
        holders: 1,
    };

    let what = "64 tasks of one process, one key";
    measure(
        bench,
        Row::new(4, "one-key-empty", &format!("{what}, empty body")),
        one(31, 0),
    )?;
    let row = Row::new(4, "one-key-1ms", &format!("{what}, 1 ms body"));
    measure(bench, row, one(8, 1000))?;

    let what = "4 processes of 16 tasks, one key";
    measure(
        bench,
        Row::new(5, "processes-empty", &format!("{what}, empty body")),
        four(31, 0),
    )?;
    let row = Row::new(5, "processes-1ms", &format!("{what}, 1 ms body"));
    measure(bench, row, four(8, 1000))
}

/// The same with several holders at a time.
pub(crate) fn permits(bench: &Bench) -> Result<()> {
    let row = Row::new(
        5,
        "permits",
        "4 processes of 16 tasks, one key with 4 permits, 10 ms body",
    )
    .base(PERMITS);
    let load = Load {
        processes: 4,
        tasks: 16,
        each: 16,
        body_microseconds: 10_000,
        holders: clients::PERMITS,
    };
    measure_with(bench, row, load, &[(PERMITS, Kind::OursWithPermits)])
}

fn measure(bench: &Bench, row: Row, load: Load) -> Result<()> {
    measure_with(bench, row.base(RAW), load, &VARIANTS)
}

fn measure_with(bench: &Bench, row: Row, load: Load, variants: &[(&'static str, Kind)]) -> Result<()> {
    if !bench.wants(&row.name) {
        return Ok(());
    }
    let mut row = row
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
    let server = bench.server(false)?;
    // The holds follow one another, and each takes at least a round trip. All tasks stay, and make
    // fewer calls.
    let tasks = load.processes * load.tasks;
    let turns = bench.steps(tasks * load.each / load.holders, 1);
    let load = Load {
        each: (turns * load.holders).div_ceil(tasks),
        ..load
    };
    let rounds = if bench.rtt().is_some() { 1 } else { bench.size(3, 1) };
    bench.rounds(&mut row, rounds, &super::names(variants), |variant| {
        let workers = prepared(&server, super::kind(variants, variant)?, load)?;
        let before = server.usage();
        let outcomes = together(workers)?;
        figures(&outcomes, server.usage().since(before), load)
    });
    bench.finish(row)
}

/// All processes, connected and warm, and the server empty.
fn prepared(server: &Server, kind: Kind, load: Load) -> Result<Vec<Worker>> {
    let task = Task::OneKey {
        tasks: load.tasks,
        each: load.each,
        body_microseconds: load.body_microseconds,
    };
    let start = |_| bench::start_on(server, kind, task.clone());
    let mut workers = (0..load.processes).map(start).collect::<Result<Vec<_>>>()?;
    workers.iter_mut().try_for_each(Worker::ready)?;
    server.clear();
    Ok(workers)
}

/// Lets all processes begin at the same time, and waits for their ends.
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
    let last = bodies.iter().map(|body| body.1).max().context("somebody held it")?;
    let wall = micros(first, last);
    let inside: f64 = bodies.iter().map(|(entered, left)| micros(*entered, *left)).sum();
    let holds = float(bodies.len() as u64);
    let fair = f64::from(load.processes * load.tasks) * inside / holds / 1e3 / f64::from(load.holders);
    // Between processes; those within one are counted there.
    let within = match load.holders {
        1 => outcomes.iter().map(|outcome| outcome.violations).sum(),
        _ => 0,
    };
    let overlaps = overlaps(&bodies, load.holders as usize).max(within);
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

/// How many bodies, in the order of their beginnings, began while so many others had not ended.
fn overlaps(bodies: &[(u64, u64)], holders: usize) -> u64 {
    let mut inside: Vec<u64> = Vec::new();
    let mut count = 0;
    for (entered, left) in bodies {
        inside.retain(|left| left > entered);
        count += u64::from(inside.len() >= holders);
        inside.push(*left);
    }
    count
}

#[cfg(test)]
mod tests {
    //! Figures of a few calls, by hand.

    use super::{Load, figures, overlaps};
    use crate::job::Outcome;
    use crate::server::Usage;

    #[test]
    fn a_body_within_another_is_an_overlap_for_each_of_those_that_it_meets() {
        assert_eq!(overlaps(&[(0, 10), (10, 20), (20, 30)], 1), 0);
        assert_eq!(overlaps(&[(0, 10), (2, 3), (4, 5), (10, 12)], 1), 2);
        assert_eq!(overlaps(&[(0, 10), (2, 5), (4, 5), (10, 12)], 2), 1);
    }

    #[test]
    fn use_and_fairness_follow_from_the_bodies() {
        let process = |bodies: &[(u64, u64)]| Outcome {
            samples: vec![4000.0, 2000.0],
            bodies: bodies
                .iter()
                .map(|(from, to)| (from * 1_000_000, to * 1_000_000))
                .collect(),
            ..Outcome::default()
        };
        // Of 10 ms, 8 with a body of 2 ms each.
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
