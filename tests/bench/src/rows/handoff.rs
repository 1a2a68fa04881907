//! From the release to the next body, in another process.

use anyhow::Result;

use crate::bench::{self, Bench};
use crate::job::{Kind, Task};
use crate::report::Row;

const GRANT: &str = "prototype: queue and direct grant";
const OURS: &str = "ours";
const VARIANTS: [(&str, Kind); 3] = [
    (GRANT, Kind::Grant),
    (OURS, Kind::Ours),
    ("rslock, polls each 0 to 10 ms", Kind::RslockTuned),
];

pub(crate) fn run(bench: &Bench) -> Result<()> {
    for (name, pinned, hot) in [
        ("handoff-pinned-hot", true, true),
        ("handoff-pinned-idle", true, false),
        ("handoff-natural-hot", false, true),
        ("handoff-natural-idle", false, false),
    ] {
        if bench.wants_pinned(name, pinned)? {
            measure(bench, name, pinned, hot)?;
        }
    }
    Ok(())
}

fn measure(bench: &Bench, name: &str, pinned: bool, hot: bool) -> Result<()> {
    let server = bench.server(pinned)?;
    let place = if pinned { "all on one processor" } else { "natural" };
    let how = if hot { "hot" } else { "idle" };
    let what = format!("release to next holder in another process; {place}, {how}");
    let mut row = Row::new(6, name, &what)
        .base(GRANT)
        .figures(&[("p50", "µs"), ("p99", "µs"), ("mean", "µs")])
        .samples("µs from the release to the body");
    let times = match hot {
        true => bench.size(200, 100),
        false => bench.size(60, 30),
    };
    let (warm, times) = (bench.warm_up(20), bench.steps(times, 7));
    bench.rounds(&mut row, bench.size(5, 1), &super::names(&VARIANTS), |variant| {
        let task = Task::HandOff { warm, times, hot };
        let (outcome, _) = bench::once(&server, super::kind(&VARIANTS, variant)?, task, pinned)?;
        Ok(bench::latency(&outcome))
    });
    bench.finish(row)
}
