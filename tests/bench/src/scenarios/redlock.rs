//! Scenario `redlock`: five servers, either all healthy or with one paused.

use anyhow::Result;

use crate::bench::{self, Bench};
use crate::protocol::{Kind, Task};
use crate::report::Scenario;
use crate::server::Server;

const NAME: &str = "redlock";
const RAW: &str = "raw redis, waits for all servers";
const OURS: &str = "ours, annotated";
const OURS_PAUSED: &str = "ours, one server paused";
const VARIANTS: [(&str, Kind); 6] = [
    (RAW, Kind::Raw),
    (OURS, Kind::Ours),
    (OURS_PAUSED, Kind::Ours),
    ("rslock", Kind::Rslock),
    ("raw redis, one server paused", Kind::Raw),
    ("rslock, one server paused", Kind::Rslock),
];

pub(crate) fn run(bench: &Bench) -> Result<()> {
    if !bench.wants(NAME) {
        return Ok(());
    }
    let servers = (0..5).map(|_| bench.server()).collect::<Vec<_>>();
    let mut scenario = Scenario::new(NAME, "Redlock with 5 servers")
        .base(RAW)
        .figures(&[("p50", "µs"), ("p99", "µs"), ("mean", "µs"), ("client CPU", "µs/call")])
        .samples("µs for a call");
    let (warm, cycles) = (bench.warm_up(500), bench.steps(bench.size(3000, 1000), 2));
    let mut round = 0;
    bench.rounds(&mut scenario, bench.size(5, 1), &super::names(&VARIANTS), |variant| {
        let kind = super::kind(&VARIANTS, variant)?;
        let is_paused = variant.contains("paused");
        // A client that waits for all servers runs into its timeout on every call.
        let cycles = if is_paused && kind != Kind::Ours { 2 } else { cycles };
        servers.iter().for_each(Server::clear);
        let mut worker = bench::start(&servers, kind, Task::Sequential { warm, cycles })?;
        worker.ready()?;
        // Pause a different server in each round.
        let broken = &servers[round % servers.len()].redis;
        round += usize::from(variant == RAW);
        if is_paused {
            broken.pause();
        }
        let outcome = worker.go(crate::clock::now()).and_then(|()| worker.outcome());
        broken.resume();
        Ok(bench::latency(&outcome?))
    });
    bench.finish(scenario)
}
