//! The holder is gone: from the end of its lease to the next holder.

use anyhow::Result;

use crate::bench::{self, Bench, Measured};
use crate::job::{Kind, Task};
use crate::report::Row;

const OURS: &str = "ours";
const VARIANTS: [(&str, Kind); 2] = [(OURS, Kind::Ours), ("rslock, polls each 0 to 10 ms", Kind::RslockTuned)];

pub(crate) fn run(bench: &Bench) -> Result<()> {
    let (keys, times) = (8, bench.steps(bench.size(25, 10), 6));
    let foreign = Task::Expiry { keys, times, ttl: 100 };
    measure(bench, "expiry-foreign", "a client that does nothing more", foreign)?;
    let killed = Task::Killed { keys: 100, ttl: 1000 };
    measure(bench, "expiry-killed", "a process of ours that is killed", killed)
}

fn measure(bench: &Bench, name: &str, holder: &str, task: Task) -> Result<()> {
    if !bench.wants(name) {
        return Ok(());
    }
    let server = bench.server(false)?;
    let what = format!("from the end of a dead holder's ttl to the next holder; the dead one is {holder}");
    let mut row = Row::new(13, name, &what)
        .figures(&[("p99", "ms"), ("p50", "ms"), ("max", "ms")])
        .samples("ms from the end of the ttl to the body");
    bench.rounds(&mut row, bench.size(3, 1), &super::names(&VARIANTS), |variant| {
        let (outcome, _) = bench::once(&server, super::kind(&VARIANTS, variant)?, task.clone(), false)?;
        let samples: Vec<_> = outcome.samples.iter().map(|delay| delay / 1e3).collect();
        let part = |part| crate::report::statistics::percentile(&samples, part).unwrap_or(f64::NAN);
        Ok(Measured {
            figures: vec![("p99", part(0.99)), ("p50", part(0.5)), ("max", part(1.0))],
            samples,
            failures: outcome.failures,
        })
    });
    bench.finish(row)
}
