//! Rows `baseline-*` and `postgres-baseline-*`: the same annotated calls with this library and with
//! an earlier commit.

use std::time::Duration;

use anyhow::Result;
use lock_test_postgres::PostgresServer;
use lock_tests::Proxy;

use crate::bench::{self, Bench, Measured, float};
use crate::calls::{self, BASELINE, Call, Measurement, Plan};
use crate::job::{Kind, Task};
use crate::report::{Check, Failures, Row};
use crate::server::Server;

const OURS: &str = "ours";
/// They run in the row `baseline-call-retry`.
const PEERS: [(&str, Kind); 2] = [("raw redis", Kind::Raw), ("rslock", Kind::Rslock)];

struct Case {
    name: &'static str,
    what: &'static str,
    call: Call,
    processes: u32,
    /// In each process.
    tasks: u32,
    rtt: Option<Duration>,
    /// The most time for a call, as a multiple of the baseline's.
    time: Option<f64>,
    /// The least throughput, as a multiple of the baseline's.
    throughput: Option<f64>,
    /// The most processor time of the server for a call, as a multiple of the baseline's.
    server_time: Option<f64>,
}

const fn case(name: &'static str, what: &'static str, call: Call, tasks: u32) -> Case {
    Case {
        name,
        what,
        call,
        processes: 1,
        tasks,
        rtt: None,
        time: None,
        throughput: None,
        server_time: None,
    }
}

/// One task, so far from its server that round trips decide.
const fn one_call(name: &'static str, what: &'static str, call: Call, time: f64) -> Case {
    let mut case = case(name, what, call, 1).at(20);
    case.time = Some(time);
    case
}

impl Case {
    const fn at(mut self, rtt_ms: u64) -> Case {
        self.rtt = Some(Duration::from_millis(rtt_ms));
        self
    }

    const fn throughput(mut self, least: f64) -> Case {
        self.throughput = Some(least);
        self
    }

    fn rtt(&self, bench: &Bench) -> Option<Duration> {
        bench.rtt().or(self.rtt)
    }
}

/// The same number of round trips, and the noise between two runs of one program.
const SAME: f64 = 1.05;
const CASES: [Case; 13] = [
    one_call("call-retry", "one `\"retry\"` call, 20 ms", Call::OneKey, 0.55),
    one_call("call-shared", "one `shared` call, 20 ms", Call::Shared, 0.55),
    one_call("call-permits", "one call with `permits`, 20 ms", Call::Permits, 0.55),
    one_call("call-two-keys", "one call for two keys, 20 ms", Call::CommonKey, 0.55),
    one_call("call-once", "the first run of `once`, 20 ms", Call::Once, 0.55),
    one_call("call-queue", "one direct `\"queue\"` call, 20 ms", Call::Direct, 0.7),
    one_call("call-fail", "one `\"fail\"` call, 20 ms", Call::OwnKey, SAME),
    one_call("call-skip", "one `\"skip\"` call, 20 ms", Call::Skip, SAME),
    Case {
        server_time: Some(2.0),
        ..case("own-keys", "64 tasks with own keys", Call::OwnKey, 64).throughput(0.75)
    },
    case("two-keys", "64 tasks, two keys each", Call::TwoKeys, 64),
    case("one-key", "64 tasks, one key, 40 ms", Call::OneKey, 64)
        .at(40)
        .throughput(0.5),
    Case {
        processes: 4,
        ..case("processes", "4 processes of 16 tasks, one key, 40 ms", Call::OneKey, 16).at(40)
    },
    case("worker", "worker, concurrency 128, 300 keys, 20 ms", Call::Job, 128)
        .at(20)
        .throughput(0.75),
];

/// Measures the rows on Redis.
pub(crate) fn redis(bench: &Bench) -> Result<()> {
    for case in &CASES {
        let name = format!("baseline-{}", case.name);
        if !bench.wants(&name) {
            continue;
        }
        let server = Server::start(false, case.rtt(bench))?;
        let mut row = row(&name, case);
        // The server's time would include the warm-up of a worker.
        if case.call != Call::Job {
            row = row.figures(&[("server CPU", "µs/call")]);
        }
        let mut variants = vec![BASELINE, OURS];
        if let ("call-retry", Some(most)) = (case.name, case.time) {
            for (peer, _) in PEERS {
                row = row.check(Check::ratio(&format!("time against {peer}"), OURS, peer, "time").at_most(most));
                variants.push(peer);
            }
        }
        if let Some(most) = case.server_time {
            row = row.check(against_baseline("server time for a call", "server CPU").at_most(most));
        }
        compare(bench, case, row, &variants, |variant| {
            if let Ok(peer) = super::kind(&PEERS, variant) {
                let (outcome, _) = bench::once(&server, peer, Task::Sequential { warm: 2, cycles: 25 }, false)?;
                let time = float(outcome.wall) / 1e6 / bench::count(&outcome);
                return Ok(Measured::of(&[("time", time), ("calls", 1e3 / time)]));
            }
            server.clear();
            let mut before = server.usage();
            let measurement = measure(bench, variant, case, server.url(), || before = server.usage())?;
            let used = server.usage().since(before);
            Ok(figures(&measurement).on_server(used, float(measurement.completed)))
        })?;
    }
    Ok(())
}

/// Measures the rows on PostgreSQL.
pub(crate) fn postgres(bench: &Bench, major: u32) -> Result<()> {
    for case in &CASES {
        let name = format!("postgres-baseline-{}-{major}", case.name);
        if !bench.wants(&name) {
            continue;
        }
        // A server for each variant, because their schemas differ.
        let servers = [(); 2].map(|()| {
            let mut server = PostgresServer::start();
            server.set("fsync", "on");
            let proxy = case.rtt(bench).map(|rtt| Proxy::with_rtt(server.port(), rtt));
            (super::postgres::url(&server, proxy.as_ref()), proxy, server)
        });
        compare(bench, case, row(&name, case), &[BASELINE, OURS], |variant| {
            let (url, ..) = &servers[usize::from(variant == OURS)];
            Ok(figures(&measure(bench, variant, case, url.clone(), || ())?))
        })?;
    }
    Ok(())
}

fn against_baseline(what: &str, figure: &str) -> Check {
    Check::ratio(&format!("{what} against {BASELINE}"), OURS, BASELINE, figure)
}

fn row(name: &str, case: &Case) -> Row {
    let mut row = Row::new(2, name, case.what).base(BASELINE);
    if let Some(most) = case.time {
        row = row.figures(&[("time", "ms")]);
        row = row.check(against_baseline("time", "time").at_most(most));
    }
    if let Some(least) = case.throughput {
        row = row.check(against_baseline("throughput", "calls").at_least(least));
    }
    row.figures(&[("calls", "/s"), ("p99", "ms")])
}

fn compare(
    bench: &Bench,
    case: &Case,
    mut row: Row,
    variants: &[&'static str],
    run: impl FnMut(&'static str) -> Result<Measured>,
) -> Result<()> {
    // On loopback, the ratios of single rounds vary by a fifth.
    let rounds = if case.rtt.is_some() { 3 } else { 7 };
    bench.rounds(&mut row, bench.size(rounds, 2), variants, run);
    bench.finish(row)
}

fn measure(bench: &Bench, variant: &str, case: &Case, url: String, ready: impl FnOnce()) -> Result<Measurement> {
    let program = match variant {
        OURS => calls::current()?,
        _ => calls::baseline(bench)?,
    };
    let plan = Plan {
        url,
        namespace: calls::new_namespace(),
        call: case.call,
        tasks: case.tasks,
        // A job takes several round trips.
        time: bench.window() * if case.call == Call::Job { 3 } else { 1 },
    };
    calls::measure(&program, &plan, case.processes, ready)
}

fn figures(measurement: &Measurement) -> Measured {
    let calls = measurement.throughput();
    Measured {
        failures: Failures::new(measurement.failed, measurement.error.clone()),
        ..Measured::of(&[("calls", calls), ("time", 1e3 / calls), ("p99", measurement.p99_ms())])
    }
}
