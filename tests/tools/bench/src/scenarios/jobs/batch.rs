//! Scenarios `jobs-cost-*`: what it costs the server to store a job, and to run it. And
//! `jobs-tied-*`: what `enqueue_all` saves in a transaction.

use std::time::{Duration, Instant};

use anyhow::Result;
use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::PostgresServer;
use lock_tests::Proxy;
use sqlx::PgPool;

use super::{OURS, start};
use crate::bench::{Bench, Measured, float};
use crate::calls::{BASELINE, BatchCall, JobWork};
use crate::report::Scenario;
use crate::server::Server;

const ALL: &str = "enqueue_all";
const SINGLE: &str = "enqueue";

/// The name, how the jobs are stored, the concurrency of their worker, and their number.
const CASES: [(&str, BatchCall, Option<usize>, u32); 5] = [
    ("256-128", BatchCall::Single(256), Some(128), 10_000),
    ("all-16", BatchCall::All, Some(16), 10_000),
    ("1-1", BatchCall::Single(1), Some(1), 1_000),
    ("coalesce", BatchCall::AllCoalescing, None, 10_000),
    ("delay", BatchCall::AllDelayed, None, 10_000),
];

pub(super) fn run(bench: &Bench, backend: &str, new_server: fn() -> Server) -> Result<()> {
    for (name, call, concurrency, jobs) in CASES {
        let jobs = bench.size(jobs, 400);
        let work = JobWork::Batch { call, concurrency };
        for rtt in bench.distances() {
            let description = format!("{jobs} jobs on {} keys at {rtt:?}, {work:?}", jobs / 4);
            let mut scenario = Scenario::new(&format!("jobs-cost-{backend}-{name}"), &description);
            if !bench.wants(&scenario.name) {
                continue;
            }
            scenario = scenario.figures(&[("CPU to store", "µs"), ("stored", "/s")]);
            if concurrency.is_some() {
                scenario = scenario.figures(&[("CPU to run", "µs"), ("run", "/s")]);
            }
            let mut variants = vec![OURS];
            if let Some(revision) = bench.baseline() {
                scenario = scenario.base(BASELINE).note(format!("The baseline is {revision}."));
                variants.push(BASELINE);
            }
            bench.rounds(&mut scenario, bench.size(3, 1), &variants, |variant| {
                measure(bench, &new_server(), rtt, variant, work, jobs)
            });
            bench.finish(scenario)?;
        }
    }
    Ok(())
}

fn measure(bench: &Bench, server: &Server, rtt: Duration, variant: &str, work: JobWork, jobs: u32) -> Result<Measured> {
    let route = server.route(rtt)?;
    let mut program = start(bench, variant, [route.url.clone(), route.url.clone()], work, jobs)?;
    let mut cpu = server.cpu_clock();
    let mut cpu_of_next_step = || {
        let before = cpu()?;
        program.go()?;
        program.ready()?;
        anyhow::Ok((cpu()? - before) * 1e6 / f64::from(jobs))
    };
    let to_store = cpu_of_next_step()?;
    let to_run = cpu_of_next_step()?;
    program.go()?;
    let times = program.outcome::<[Duration; 2]>()?;
    let [stored, run] = times.map(|time| f64::from(jobs) / time.as_secs_f64());
    Ok(Measured::of(&[
        ("CPU to store", to_store),
        ("CPU to run", to_run),
        ("stored", stored),
        ("run", run),
    ]))
}

pub(super) fn in_transaction(bench: &Bench, backend: &str) -> Result<()> {
    let jobs = bench.size(10_000, 400);
    let description = format!("{jobs} jobs in a tied transaction");
    let mut scenario = Scenario::new(&format!("jobs-tied-{backend}"), &description).base(SINGLE);
    if !bench.wants(&scenario.name) {
        return Ok(());
    }
    bench.rounds(&mut scenario, 1, &[ALL, SINGLE], |variant| {
        let server = PostgresServer::start_durable();
        let proxy = Proxy::with_rtt(server.port(), Duration::ZERO);
        enqueue_tied(&server.url(), &server.url_at(proxy.port()), &proxy, variant, jobs)
    });
    bench.finish(scenario.clone().figures(&[("round trips", "")]))?;
    bench.finish(scenario.figures(&[("time", "s")]))
}

#[distributed_lock(key = "mail:<key>", on_conflict = "queue")]
async fn send_mail(key: u32) -> Result<(), LockError> {
    Ok(())
}

/// Only the transaction goes through the proxy. The time includes its begin and its commit.
#[tokio::main(flavor = "current_thread")]
async fn enqueue_tied(url: &str, proxied_url: &str, proxy: &Proxy, variant: &str, jobs: u32) -> Result<Measured> {
    let locks = LockManager::connect(url).await?;
    let pool = PgPool::connect(proxied_url).await?;
    let calls = (0..jobs).map(|number| send_mail(number % (jobs / 4)));
    let began = Instant::now();
    let body = async {
        let mut tx = TiedTransaction::begin(&pool).await?;
        if variant == ALL {
            tx.enqueue_all(calls).await?;
        } else {
            for call in calls {
                tx.enqueue(call).await?;
            }
        }
        tx.commit().await
    };
    locks.lock("newsletter").run(body).await??;
    let round_trips = float(proxy.requests_with("distributed_lock.enqueue") as u64);
    Ok(Measured::of(&[
        ("round trips", round_trips),
        ("time", began.elapsed().as_secs_f64()),
    ]))
}
