//! Scenario `handoff`: the time from a release until the next holder starts in another process.

use anyhow::Result;

use crate::bench::{self, Bench};
use crate::protocol::{Kind, Task};
use crate::report::Scenario;

const RSLOCK: &str = "rslock, polls every 0 to 10 ms";
const VARIANTS: [(&str, Kind); 2] = [("ours", Kind::Ours), (RSLOCK, Kind::RslockTuned)];

pub(crate) fn run(bench: &Bench) -> Result<()> {
    if !bench.wants("handoff") {
        return Ok(());
    }
    let server = bench.server();
    let mut scenario = Scenario::new("handoff", "from a release to the next holder in another process")
        .base(RSLOCK)
        .figures(&[("p50", "µs"), ("p99", "µs"), ("mean", "µs")])
        .samples("µs from the release to the body");
    let (warm, times) = (bench.warm_up(20), bench.steps(bench.size(60, 30), 7));
    bench.rounds(&mut scenario, bench.size(5, 1), &super::names(&VARIANTS), |variant| {
        let (outcome, _) = bench::once(&server, super::kind(&VARIANTS, variant)?, Task::HandOff { warm, times })?;
        Ok(bench::latency(&outcome))
    });
    bench.finish(scenario)
}
