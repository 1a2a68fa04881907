//! Scenarios `jobs-batch-*`: what `enqueue_all` saves, and what a single `enqueue` costs.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use lock_runtime::postgres::TiedTransaction;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_tests::Proxy;
use sqlx::PgPool;

use super::{OURS, Server, cpu_time, new_postgres, start};
use crate::bench::{Bench, Measured, float};
use crate::calls::{BASELINE, BatchCall, JobWork};
use crate::report::Scenario;
use crate::server::cpu_seconds;

const ALL: &str = "enqueue_all";
const SINGLE: &str = "enqueue";
const COALESCING: &str = "enqueue_all with coalesce";
const DELAYED: &str = "enqueue_all with a delay";

const STORE: &str = "server CPU to store a job";
const STORE_AND_RUN: &str = "server CPU to store and run a job";

pub(super) fn run(bench: &Bench, backend: &str, new_server: fn() -> Server) -> Result<()> {
    let jobs = bench.size(10_000, 400);
    let description = format!("{jobs} jobs on {} keys; single enqueues go 256 at a time", jobs / 4);
    let scenario = Scenario::new(&format!("jobs-batch-many-{backend}"), &description);
    let tables = [
        (STORE, "µs"),
        (STORE_AND_RUN, "µs"),
        ("jobs stored", "/s"),
        ("jobs run", "/s"),
    ];
    compare(bench, scenario, &[ALL, COALESCING, DELAYED], &tables, |variant| {
        measure(bench, &new_server(), variant, 256, jobs)
    })?;
    let scenario = Scenario::new(&format!("jobs-batch-one-{backend}"), "one enqueue at a time");
    compare(bench, scenario, &[], &tables[..1], |variant| {
        measure(bench, &new_server(), variant, 1, jobs / 5)
    })
}

/// Compares `variants` with single enqueues, which are those of the baseline if there is one.
fn compare(
    bench: &Bench,
    mut scenario: Scenario,
    variants: &[&'static str],
    tables: &[(&'static str, &'static str)],
    run: impl FnMut(&'static str) -> Result<Measured>,
) -> Result<()> {
    if !bench.wants(&scenario.name) {
        return Ok(());
    }
    let mut variants = [variants, &[SINGLE]].concat();
    scenario = scenario.base(SINGLE);
    if let Some(revision) = bench.baseline() {
        scenario = scenario.base(BASELINE).note(format!("The baseline is {revision}."));
        variants.push(BASELINE);
    }
    bench.rounds(&mut scenario, bench.size(3, 1), &variants, run);
    tables
        .iter()
        .try_for_each(|figure| bench.finish(scenario.clone().figures(&[*figure])))
}

fn measure(bench: &Bench, server: &Server, variant: &str, at_once: usize, jobs: u32) -> Result<Measured> {
    let (revision, call) = match variant {
        ALL => (OURS, BatchCall::All),
        COALESCING => (OURS, BatchCall::AllCoalescing),
        DELAYED => (OURS, BatchCall::AllDelayed),
        SINGLE => (OURS, BatchCall::Single(at_once)),
        _ => (BASELINE, BatchCall::Single(at_once)),
    };
    let mut program = start(
        bench,
        revision,
        [server.url(), server.url()],
        JobWork::Batch { call },
        jobs,
    )?;
    let mut sessions = HashMap::new();
    let mut cpu_for_each_job = || {
        let micros = match server {
            Server::Redis(server) => cpu_seconds(server)? * 1e6,
            Server::Postgres(server) => float(cpu_time(server, &mut sessions)?) / 1e3,
        };
        anyhow::Ok(micros / f64::from(jobs))
    };
    let before = cpu_for_each_job()?;
    program.go()?;
    program.ready()?;
    let stored = cpu_for_each_job()? - before;
    program.go()?;
    program.ready()?;
    let run = cpu_for_each_job()? - before;
    program.go()?;
    let [storing, running] = program
        .outcome::<[Duration; 2]>()?
        .map(|time| f64::from(jobs) / time.as_secs_f64());
    let mut figures = vec![(STORE, stored), ("jobs stored", storing)];
    if let BatchCall::Single(_) | BatchCall::All = call {
        figures.extend([(STORE_AND_RUN, run), ("jobs run", running)]);
    }
    Ok(Measured::of(&figures))
}

pub(super) fn in_transaction(bench: &Bench, backend: &str) -> Result<()> {
    let jobs = bench.size(10_000, 400);
    let description = format!("{jobs} jobs in a tied transaction");
    let mut scenario = Scenario::new(&format!("jobs-batch-tied-{backend}"), &description).base(SINGLE);
    if !bench.wants(&scenario.name) {
        return Ok(());
    }
    bench.rounds(&mut scenario, 1, &[ALL, SINGLE], |variant| {
        let server = new_postgres();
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
