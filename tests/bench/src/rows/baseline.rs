//! Rows `baseline-*` and `postgres-baseline-*`: the same annotated calls with this library and with
//! an earlier commit.

use std::time::Duration;

use anyhow::{Context, Result};
use lock_test_postgres::PostgresServer;
use lock_tests::Proxy;

use crate::bench::{Bench, Measured, float};
use crate::calls::{self, BASELINE, Call, Measurement, Plan, Step};
use crate::report::{Check, Failures, Row};
use crate::server::Server;

const OURS: &str = "ours";
/// The rows for workers always have a round-trip time, because on loopback it makes no difference
/// how jobs are leased.
const WORKER_RTT: Duration = Duration::from_millis(20);

struct Case {
    name: &'static str,
    what: &'static str,
    call: Call,
    processes: u32,
    /// In each process.
    tasks: u32,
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
        throughput: None,
        server_time: None,
    }
}

impl Case {
    const fn throughput(mut self, least: f64) -> Case {
        self.throughput = Some(least);
        self
    }

    const fn server_time(mut self, most: f64) -> Case {
        self.server_time = Some(most);
        self
    }

    fn rtt(&self, bench: &Bench) -> Option<Duration> {
        bench.rtt().or((self.call == Call::Job).then_some(WORKER_RTT))
    }
}

/// "No worse", less the noise between two runs of one program.
const NO_WORSE: f64 = 0.95;
const OWN_KEYS: Case = case("own-keys", "64 tasks with own keys", Call::OwnKey, 64);
const ONE_TASK: Case = case("one-task", "one task", Call::OwnKey, 1).throughput(NO_WORSE);
const ONE_KEY: Case = case("one-key", "64 tasks, one key", Call::OneKey, 64);
const PROCESSES: Case = Case {
    processes: 4,
    ..case("processes", "4 processes of 16 tasks, one key", Call::OneKey, 16).throughput(NO_WORSE)
};
const WORKER: Case = case("worker", "worker, concurrency 128, 300 keys, 20 ms", Call::Job, 128).throughput(20.0);
const REDIS: [Case; 8] = [
    OWN_KEYS.throughput(1.7).server_time(0.7),
    case("shared", "64 tasks, `shared`", Call::Shared, 64).server_time(0.4),
    case("two-keys", "64 tasks, two keys each", Call::TwoKeys, 64).server_time(0.5),
    case("once", "64 tasks, `once`", Call::Once, 64).server_time(0.7),
    ONE_TASK,
    ONE_KEY.throughput(NO_WORSE),
    PROCESSES,
    WORKER,
];
const POSTGRES: [Case; 4] = [OWN_KEYS.throughput(NO_WORSE), ONE_TASK, ONE_KEY.throughput(3.0), WORKER];

/// Measures the rows on Redis.
pub(crate) fn redis(bench: &Bench) -> Result<()> {
    for case in &REDIS {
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
        compare(bench, case, row, |variant| {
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
    for case in &POSTGRES {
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
        compare(bench, case, row(&name, case), |variant| {
            let (url, ..) = &servers[usize::from(variant == OURS)];
            Ok(figures(&measure(bench, variant, case, url.clone(), || ())?))
        })?;
    }
    Ok(())
}

fn row(name: &str, case: &Case) -> Row {
    let mut row = Row::new(2, name, case.what)
        .base(BASELINE)
        .figures(&[("calls", "/s"), ("p99", "ms")]);
    let ratio = |what, figure| Check::ratio(&format!("{what} against {BASELINE}"), OURS, BASELINE, figure);
    if let Some(least) = case.throughput {
        row = row.check(ratio("throughput", "calls").at_least(least));
    }
    if let Some(most) = case.server_time {
        row = row.check(ratio("server time for a call", "server CPU").at_most(most));
    }
    row
}

fn compare(bench: &Bench, case: &Case, mut row: Row, run: impl FnMut(&'static str) -> Result<Measured>) -> Result<()> {
    // The ratios of single rounds vary by a fifth. All targets but the worker's are closer than
    // that, so they need many rounds.
    let rounds = if case.call == Call::Job { 5 } else { 21 };
    bench.rounds(&mut row, bench.size(rounds, 2), &[BASELINE, OURS], run);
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
        steps: vec![Step::Tasks(case.tasks)],
        // A job takes several round trips.
        time: bench.window() * if case.call == Call::Job { 3 } else { 1 },
    };
    calls::measure(&program, &plan, case.processes, ready)?.pop().context("a measurement")
}

fn figures(measurement: &Measurement) -> Measured {
    Measured {
        failures: Failures::new(measurement.failed, measurement.error.clone()),
        ..Measured::of(&[("calls", measurement.throughput()), ("p99", measurement.p99_ms())])
    }
}
