//! Scenarios `own-keys`, `shared` and `uncontended`: calls that never have to wait.

use anyhow::Result;

use crate::bench::{self, Bench, float};
use crate::protocol::{Kind, Task};
use crate::report::Scenario;

const CLIENTS: [(&str, Kind); 5] = [
    ("raw redis", Kind::Raw),
    ("ours, annotated", Kind::Ours),
    ("ours, acquire and release", Kind::OursByHand),
    ("rslock", Kind::Rslock),
    ("distributed-lock-redis", Kind::DistributedLock),
];

pub(crate) fn own_keys(bench: &Bench) -> Result<()> {
    let name = format!("own-keys-{}", bench.server().name()?);
    measure(
        bench,
        Scenario::new(&name, "64 tasks with a key each"),
        &CLIENTS,
        many_tasks(bench),
    )
}

pub(crate) fn shared(bench: &Bench) -> Result<()> {
    let variants = [("a key each", Kind::OursSharedKeys), ("one key", Kind::OursSharedKey)];
    measure(
        bench,
        Scenario::new("shared", "64 readers"),
        &variants,
        many_tasks(bench),
    )
}

pub(crate) fn run(bench: &Bench) -> Result<()> {
    let (warm, cycles) = (bench.warm_up(500), bench.steps(bench.size(3_000, 2_000), 2));
    let scenario = Scenario::new("uncontended", "one task, 100 rotating keys");
    measure(bench, scenario, &CLIENTS, Task::Sequential { warm, cycles })
}

fn many_tasks(bench: &Bench) -> Task {
    let time = bench.window();
    Task::OwnKeys { tasks: 64, time }
}

/// Runs `task` with each variant, and compares the others with the first.
fn measure(bench: &Bench, scenario: Scenario, variants: &[(&'static str, Kind)], task: Task) -> Result<()> {
    if !bench.wants(&scenario.name) {
        return Ok(());
    }
    let server = bench.server();
    let mut scenario = scenario
        .base(variants[0].0)
        .figures(&[("calls", "/s"), ("p50", "µs"), ("p99", "µs"), ("reads", "/call")])
        .figures(&[("client CPU", "µs/call"), ("server CPU", "µs/call")])
        .samples("µs for a call");
    bench.rounds(&mut scenario, bench.size(7, 2), &super::names(variants), |variant| {
        let (outcome, used) = bench::once(&server, super::kind(variants, variant)?, task.clone())?;
        let count = bench::count(&outcome);
        let mut measured = bench::latency(&outcome).on_server(used, count);
        measured.figures.push(("calls", count / (float(outcome.wall) / 1e9)));
        Ok(measured)
    });
    bench.finish(scenario)
}
