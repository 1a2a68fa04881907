//! Rows `load-*` and `postgres-load-*`: completed calls and p99 against offered load, in an open
//! loop.

use std::time::Duration;

use anyhow::{Context, Result};
use lock_test_postgres::PostgresServer;
use lock_tests::Proxy;

use crate::bench::{Bench, float};
use crate::calls::{self, Call, Measurement, Plan, Step};
use crate::report::{Check, Curve, Row, load_curves};
use crate::server::Server;

const MODES: [(&str, Call); 7] = [
    ("own keys", Call::OwnKey),
    ("one key", Call::OneKey),
    ("permits", Call::Permits),
    ("shared", Call::SharedOneKey),
    ("two keys", Call::TwoKeys),
    ("a key in common", Call::CommonKey),
    ("once", Call::Once),
];
const RTTS: [Duration; 3] = [Duration::ZERO, Duration::from_millis(10), Duration::from_millis(40)];
/// Calls a second. The first is offered again at the end, to see whether latency recovers.
const RATES: [u32; 8] = [10, 100, 300, 1_000, 3_000, 10_000, 30_000, 100_000];

/// Measures the rows on Redis.
pub(crate) fn redis(bench: &Bench) -> Result<()> {
    sweep(bench, "load", &RATES, |rtt| {
        let server = Server::start(false, rtt)?;
        Ok((server.url(), server))
    })
}

/// Measures the rows on PostgreSQL.
pub(crate) fn postgres(bench: &Bench, major: u32) -> Result<()> {
    sweep(bench, &format!("postgres-load-{major}"), &RATES[..7], |rtt| {
        let mut server = PostgresServer::start();
        server.set("fsync", "on");
        let proxy = rtt.map(|rtt| Proxy::with_rtt(server.port(), rtt));
        Ok((super::postgres::url(&server, proxy.as_ref()), (proxy, server)))
    })
}

/// `start` returns the URL of a new server with that round-trip time, and what keeps the server
/// alive.
fn sweep<T>(
    bench: &Bench,
    prefix: &str,
    rates: &[u32],
    start: impl Fn(Option<Duration>) -> Result<(String, T)>,
) -> Result<()> {
    let mut panels = Vec::new();
    for rtt in bench.rtt().map_or(RTTS.to_vec(), |rtt| vec![rtt]) {
        let title = format!("{} ms", rtt.as_millis());
        let name = format!("{prefix}-{}ms", rtt.as_millis());
        if !bench.wants(&name) {
            continue;
        }
        let mut row = Row::new(2, &name, &format!("offered load at {title}")).figures(&[
            ("peak", "calls/s"),
            ("overloaded", "calls/s"),
            ("failed then", "%"),
            ("p99 before", "ms"),
            ("p99 after", "ms"),
        ]);
        let mut curves = Vec::new();
        for (mode, call) in MODES {
            let (url, _server) = start(Some(rtt).filter(|rtt| !rtt.is_zero()))?;
            let plan = Plan {
                url,
                namespace: calls::new_namespace(),
                call,
                steps: rates.iter().chain(&rates[..1]).copied().map(Step::Rate).collect(),
                time: Duration::from_secs(1),
            };
            bench.progress.say(&format!("{name}: {mode}"));
            let steps = calls::measure(&calls::current()?, &plan, 1, || ())?;
            row.variant(mode)
                .round(&figures(&steps).context("a step for each rate")?);
            let text = format!("{mode}: throughput under the highest load against the peak");
            row = row.check(Check::ratio_of_figures(&text, (mode, "overloaded"), (mode, "peak")).at_least(0.5));
            let points = rates.iter().zip(&steps);
            let points = points.map(|(rate, step)| (f64::from(*rate), step.throughput(), step.p99_ms()));
            curves.push(Curve {
                name: mode,
                points: points.collect(),
            });
        }
        panels.push((title, curves));
        bench.finish(row)?;
    }
    if panels.is_empty() {
        return Ok(());
    }
    load_curves(&bench.folder().join(format!("{prefix}.svg")), &panels)
}

fn figures(steps: &[Measurement]) -> Option<[(&'static str, f64); 5]> {
    let [before, .., highest, after] = steps else {
        return None;
    };
    let failed = 100.0 * float(highest.failed) / float(highest.failed + highest.completed);
    Some([
        ("peak", steps.iter().map(Measurement::throughput).fold(0.0, f64::max)),
        ("overloaded", highest.throughput()),
        ("failed then", failed),
        ("p99 before", before.p99_ms()),
        ("p99 after", after.p99_ms()),
    ])
}
