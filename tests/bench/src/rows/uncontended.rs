//! Calls whose lock nobody else wants: many concurrently, and one after the other.

use anyhow::Result;

use crate::bench::{self, Bench, float};
use crate::job::{Kind, Task};
use crate::peers;
use crate::report::{Check, Row};

const RAW: &str = "raw redis";
const OURS: &str = "ours, annotated";
const CLIENTS: [(&str, Kind); 5] = [
    (RAW, Kind::Raw),
    (OURS, Kind::Ours),
    ("ours, acquire and release", Kind::OursByHand),
    ("rslock", Kind::Rslock),
    ("distributed-lock-redis", Kind::DistributedLock),
];

/// 64 tasks, each with its own key, as fast as they can.
pub(crate) fn own_keys(bench: &Bench) -> Result<()> {
    let server = bench.server(false)?;
    let kind = server.name()?;
    let name = format!("own-keys-{kind}");
    if !bench.wants(&name) {
        return Ok(());
    }
    let mut row = Row::new(1, &name, &format!("64 tasks with own keys on {kind}"))
        .base(RAW)
        .figures(&[
            ("server CPU", "µs/call"),
            ("calls", "/s"),
            ("reads", "/call"),
            ("p50", "µs"),
            ("p99", "µs"),
            ("client CPU", "µs/call"),
        ])
        .samples("µs for a call");
    let task = Task::OwnKeys {
        tasks: 64,
        time: bench.window(),
    };
    bench.rounds(&mut row, bench.size(5, 2), &super::names(&CLIENTS), |variant| {
        let (outcome, used) = bench::once(&server, super::kind(&CLIENTS, variant)?, task.clone(), false)?;
        let count = bench::count(&outcome);
        let mut measured = bench::latency(&outcome).on_server(used, count);
        measured.figures.push(("calls", count / (float(outcome.wall) / 1e9)));
        Ok(measured)
    });
    bench.finish(row)
}

/// 64 tasks that share one key, against as many that have a key each.
pub(crate) fn shared(bench: &Bench) -> Result<()> {
    const ONE: &str = "`shared()`, one key";
    const EACH: &str = "`shared()`, own keys";
    const VARIANTS: [(&str, Kind); 2] = [(EACH, Kind::OursSharedKeys), (ONE, Kind::OursSharedKey)];
    if !bench.wants("shared") {
        return Ok(());
    }
    let server = bench.server(false)?;
    let mut row = Row::new(5, "shared", "64 tasks that share one key")
        .base(EACH)
        .figures(&[("calls", "/s"), ("p50", "µs"), ("p99", "µs"), ("server CPU", "µs/call")])
        .samples("µs for a call");
    let task = Task::OwnKeys {
        tasks: 64,
        time: bench.window(),
    };
    bench.rounds(&mut row, bench.size(5, 2), &super::names(&VARIANTS), |variant| {
        let (outcome, used) = bench::once(&server, super::kind(&VARIANTS, variant)?, task.clone(), false)?;
        let count = bench::count(&outcome);
        let mut measured = bench::latency(&outcome).on_server(used, count);
        measured.figures.push(("calls", count / (float(outcome.wall) / 1e9)));
        Ok(measured)
    });
    bench.finish(row)
}

/// One task, one call after the other.
pub(crate) fn run(bench: &Bench) -> Result<()> {
    let rows = [("uncontended-pinned", true), ("uncontended-natural", false)];
    if rows.iter().any(|(name, _)| bench.wants(name)) {
        let peers = peers::available(bench);
        for (name, pinned) in rows {
            if bench.wants_pinned(name, pinned)? {
                sequential(bench, name, pinned, &peers)?;
            }
        }
    }
    Ok(())
}

fn sequential(bench: &Bench, name: &str, pinned: bool, peers: &[&'static str]) -> Result<()> {
    let server = bench.server(pinned)?;
    let place = match pinned {
        true => "server and client on one processor",
        false => "natural",
    };
    let mut row = Row::new(3, name, &format!("uncontended call, {place}"))
        .base(RAW)
        .figures(&[
            ("p50", "µs"),
            ("p99", "µs"),
            ("mean", "µs"),
            ("client CPU", "µs/call"),
            ("server CPU", "µs/call"),
            ("reads", "/call"),
        ])
        .samples("µs for a call");
    if pinned {
        // A tenth for what is no call: the harness asks the server, too.
        row = row.check(Check::value("round trips", OURS, "reads").at_most(2.1));
    }
    let (warm, cycles) = (bench.warm_up(500), bench.steps(bench.size(3_000, 2_000), 2));
    let variants: Vec<_> = super::names(&CLIENTS)
        .into_iter()
        .chain(peers.iter().copied())
        .collect();
    bench.rounds(&mut row, bench.size(7, 3), &variants, |variant| {
        let (outcome, used) = if peers.contains(&variant) {
            peers::sequential(bench, variant, &server, cycles, pinned)?
        } else {
            let task = Task::Sequential { warm, cycles };
            bench::once(&server, super::kind(&CLIENTS, variant)?, task, pinned)?
        };
        Ok(bench::latency(&outcome).on_server(used, bench::count(&outcome)))
    });
    bench.finish(row)
}

/// What the feature `metrics` costs, with a recorder.
pub(crate) fn with_metrics(bench: &Bench) -> Result<()> {
    const NAME: &str = "metrics-pinned";
    const WITH: &str = "with metrics";
    if !bench.wants_pinned(NAME, true)? {
        return Ok(());
    }
    let server = bench.server(true)?;
    let mut row = Row::new(
        3,
        NAME,
        "uncontended call with metrics; server and client on one processor",
    )
    .base(OURS)
    .figures(&[("p50", "µs"), ("p99", "µs"), ("mean", "µs"), ("client CPU", "µs/call")])
    .samples("µs for a call");
    let (warm, cycles) = (bench.warm_up(500), bench.steps(bench.size(3_000, 2_000), 2));
    bench.rounds(&mut row, bench.size(15, 3), &[OURS, WITH], |variant| {
        let task = Task::Sequential { warm, cycles };
        let (outcome, _) = match variant {
            WITH => bench::once_with_metrics(&server, Kind::Ours, task, true)?,
            _ => bench::once(&server, Kind::Ours, task, true)?,
        };
        Ok(bench::latency(&outcome))
    });
    bench.finish(row)
}
