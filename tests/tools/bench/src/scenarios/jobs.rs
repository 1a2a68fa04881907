//! Scenarios `jobs-*`: how soon jobs start, and what waiting costs, on Redis and on PostgreSQL.

mod batch;
mod scheduled;

use std::collections::HashMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use lock_test_postgres::PostgresServer;
use lock_tests::Proxy;
use tokio_postgres::NoTls;

use crate::bench::{Bench, Measured, float};
use crate::calls::{self, BASELINE, JobPlan, JobWork};
use crate::report::Scenario;
use crate::server::{Server, cpu_time};
use crate::worker::Worker;

const OURS: &str = "ours";
const RTT: Duration = Duration::from_millis(20);

pub(crate) fn redis(bench: &Bench) -> Result<()> {
    let new_server = Server::redis;
    round_trips(bench, "redis", new_server)?;
    batch::run(bench, "redis", new_server)?;
    scheduled::run(bench, "redis", new_server)?;
    held_keys(bench, "redis", new_server)
}

pub(crate) fn postgres(bench: &Bench, major: u32) -> Result<()> {
    let backend = format!("postgres-{major}");
    let new_server = Server::postgres;
    round_trips(bench, &backend, new_server)?;
    idle(bench, &backend)?;
    batch::run(bench, &backend, new_server)?;
    batch::in_transaction(bench, &backend)?;
    scheduled::run(bench, &backend, new_server)?;
    held_keys(bench, &backend, new_server)
}

fn round_trips(bench: &Bench, backend: &str, new_server: fn() -> Server) -> Result<()> {
    let rtt = bench.rtt().unwrap_or(RTT);
    let one_key = |workers| JobWork::OneKey { workers };
    for (name, description, work, jobs) in [
        ("one-key-1", "one key and one worker", one_key(1), 40),
        ("one-key-4", "one key and four workers", one_key(4), 40),
        ("latency", "from `enqueue` to the body", JobWork::Latency, 15),
    ] {
        let tables: &[&[_]] = match work {
            JobWork::Latency => &[&[("round trips", ""), ("time", "ms")]],
            _ => &[&[("jobs", "/s"), ("round trips", "")]],
        };
        let scenario = Scenario::new(&format!("jobs-{name}-{backend}"), &format!("{description} at {rtt:?}"));
        compare(bench, scenario, tables, |variant| {
            let server = new_server();
            let route = server.route(rtt)?;
            let urls = [route.url.clone(), route.url.clone()];
            let mut program = start(bench, variant, urls, work, bench.size(jobs, 5))?;
            program.go()?;
            let [time] = program.outcome::<[Duration; 1]>()?.map(|time| time.as_secs_f64());
            Ok(Measured::of(&[
                ("round trips", time / rtt.as_secs_f64()),
                ("time", time * 1e3),
                ("jobs", 1.0 / time),
            ]))
        })?;
    }
    Ok(())
}

fn idle(bench: &Bench, backend: &str) -> Result<()> {
    let (rtt, jobs) = (bench.rtt().unwrap_or(RTT), bench.size(4000, 100));
    let description = format!("an idle worker with concurrency 128, after {jobs} jobs beside an open snapshot");
    let scenario = Scenario::new(&format!("jobs-idle-{backend}"), &description);
    compare(bench, scenario, &[&[("server CPU", "ms/s")]], |variant| {
        let server = PostgresServer::start_durable();
        let _snapshot = open_snapshot(&server)?;
        let proxy = Proxy::with_rtt(server.port(), rtt);
        let urls = [server.url(), server.url_at(proxy.port())];
        let _program = start(bench, variant, urls, JobWork::Idle, jobs)?;
        let mut sessions = HashMap::new();
        // An idle worker polls every 10 s, so measure for a multiple of that.
        let nanoseconds = rate(bench.size(20, 1), || cpu_time(&server, &mut sessions))?;
        Ok(Measured::of(&[("server CPU", nanoseconds / 1e6)]))
    })
}

/// Keeps VACUUM from removing any row, until the returned value is dropped.
pub(super) fn open_snapshot(server: &PostgresServer) -> Result<impl Sized + use<>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (snapshot, connection) = runtime.block_on(tokio_postgres::connect(&server.url(), NoTls))?;
    runtime.spawn(connection);
    runtime.block_on(snapshot.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1"))?;
    Ok((snapshot, runtime))
}

fn held_keys(bench: &Bench, backend: &str, new_server: fn() -> Server) -> Result<()> {
    const FREE: &str = "wait of a free key's job";
    const LAST: &str = "from the releases to the last job";
    let (jobs, at_least) = (bench.size(1000, 20), Duration::from_secs(bench.size(60, 1)));
    let scenario = Scenario::new(
        &format!("jobs-held-{backend}"),
        &format!("{jobs} held keys with a job each"),
    );
    let tables: &[&[_]] = &[
        &[(FREE, "s")],
        &[("requests", "/s, a batch counts once")],
        &[(LAST, "s")],
    ];
    compare(bench, scenario, tables, |variant| {
        let (server, rtt) = (new_server(), bench.rtt().unwrap_or_default());
        // The holder has its own route, so that its renewals do not count as the worker's requests.
        let holder = server.route(rtt)?;
        let proxy = Proxy::with_rtt(server.port(), rtt);
        let urls = [holder.url.clone(), server.url_at(proxy.port())];
        let mut program = start(bench, variant, urls, JobWork::HeldKeys { at_least }, jobs)?;
        let in_each_request = if matches!(server, Server::Redis(_)) { "\n" } else { "\0" };
        // Each waiting job polls at least once in this time.
        let requests = rate(bench.size(15, 1), || Ok(proxy.requests_with(in_each_request) as u64))?;
        program.go()?;
        let [free, last] = program.outcome::<[Duration; 2]>()?.map(|time| time.as_secs_f64());
        Ok(Measured::of(&[(FREE, free), ("requests", requests), (LAST, last)]))
    })
}

/// Runs one round, because the runs are long. A table has one ratio, so a scenario may need several `tables`.
pub(super) fn compare(
    bench: &Bench,
    mut scenario: Scenario,
    tables: &[&[(&'static str, &'static str)]],
    run: impl FnMut(&'static str) -> Result<Measured>,
) -> Result<()> {
    if !bench.wants(&scenario.name) {
        return Ok(());
    }
    let mut variants = vec![OURS];
    if let Some(revision) = bench.baseline() {
        scenario = scenario.base(BASELINE).note(format!("The baseline is {revision}."));
        variants.push(BASELINE);
    }
    bench.rounds(&mut scenario, 1, &variants, run);
    tables
        .iter()
        .try_for_each(|figures| bench.finish(scenario.clone().figures(figures)))
}

/// Starts the variant's program, and waits until it is ready.
fn start(bench: &Bench, variant: &str, urls: [String; 2], work: JobWork, jobs: u32) -> Result<Worker> {
    let [client_url, worker_url] = urls;
    let plan = JobPlan {
        client_url,
        worker_url,
        work,
        jobs,
    };
    let mut program = Worker::start(&calls::program(bench, variant)?, &plan)?;
    program.ready()?;
    Ok(program)
}

/// Watches a counter for some seconds, and returns its growth per second.
fn rate(seconds: u64, mut counter: impl FnMut() -> Result<u64>) -> Result<f64> {
    let (before, began) = (counter()?, Instant::now());
    sleep(Duration::from_secs(seconds));
    Ok(float(counter()? - before) / began.elapsed().as_secs_f64())
}
