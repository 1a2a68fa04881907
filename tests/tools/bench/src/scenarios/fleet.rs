//! Scenarios `fleet-*`: what many replicas cost their server.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use lock_test_postgres::{PgBouncer, PostgresServer};
use lock_tests::{Proxy, RedisServer};

use super::jobs::{compare, open_snapshot};
use crate::bench::{Bench, Measured, float};
use crate::calls::{self, FleetPlan, FleetWork};
use crate::report::Scenario;
use crate::server::{cpu_seconds, cpu_time};
use crate::worker::Worker;

type Case = (&'static str, &'static str, FleetWork);

const HOLD: Case = ("hold", "a hold of one busy key", FleetWork::Hold);
const CASES: [Case; 4] = [
    (
        "idle",
        "a second with a worker, an election and ten schedules",
        FleetWork::Idle,
    ),
    ("job", "a job", FleetWork::Job),
    ("tick", "a tick that runs for 2 s", FleetWork::Tick),
    HOLD,
];
const POSTGRES_CASES: [Case; 3] = [
    ("long-job", "an idle second while one job runs", FleetWork::LongJob),
    ("delayed", "a delayed job", FleetWork::DelayedJob),
    ("retry", "a job with one retry", FleetWork::RetriedJob),
];
const DEAD_LETTERS: &str = "INSERT INTO distributed_lock.job (id, namespace, key, position, is_new, state, cause, payload,
        state_at, stored_at, first_due_at, due_at, delay_ms, attempts)
    SELECT gen_random_uuid(), 'lock:', n, n, false, 'dead', 'exhausted', '', clock_timestamp(), now(), now(), now(), 0, 1
    FROM generate_series(1, 16000) n";
const FIGURES: [(&str, &str); 3] = [("requests", ""), ("server CPU", "ms"), ("sessions of a replica", "")];

pub(crate) fn redis(bench: &Bench) -> Result<()> {
    each_case(bench, "redis", &CASES, |variant, work, replicas| {
        let server = RedisServer::start();
        let proxy = Proxy::with_rtt(server.port(), bench.rtt().unwrap_or_default());
        let read = || Ok((proxy.commands(), cpu_seconds(&server)?));
        measure(bench, variant, &plan(bench, proxy.url(), work, replicas), || {}, read)
    })
}

pub(crate) fn postgres(bench: &Bench) -> Result<()> {
    let direct = |variant: &str, work, replicas| {
        let server = large_postgres();
        on_postgres(bench, variant, &server, server.port(), |url| {
            plan(bench, url, work, replicas)
        })
    };
    each_case(bench, "postgres", &[&CASES[..], &POSTGRES_CASES].concat(), direct)?;
    each_case(bench, "pgbouncer", &[HOLD], |variant, work, replicas| {
        let server = large_postgres();
        let pooler = PgBouncer::to(&server);
        on_postgres(bench, variant, &server, pooler.port(), |url| {
            plan(bench, url, work, replicas)
        })
    })?;
    for (name, description, work, replicas) in [
        ("refusal", "a refused call", FleetWork::Refusal, 1),
        (
            "one-slot",
            "a job, with three workers of one slot",
            FleetWork::OneSlot,
            3,
        ),
    ] {
        let scenario = Scenario::new(&format!("fleet-small-{name}-postgres"), description);
        compare(bench, scenario, &[&FIGURES], |variant| direct(variant, work, replicas))?;
    }
    beside_snapshot(bench)
}

/// Measures the same work without and with an old snapshot.
fn beside_snapshot(bench: &Bench) -> Result<()> {
    const FIGURES: [(&str, &str); 3] = [("server CPU", "ms"), ("without a snapshot", "ms"), ("growth", "")];
    for (name, description, work, replicas, age) in [
        (
            "hold",
            "a hold that four replicas want, after a minute",
            FleetWork::Hold,
            4,
            60,
        ),
        ("purge", "purging one of 16,000 dead letters", FleetWork::Purge, 1, 0),
    ] {
        let scenario = Scenario::new(&format!("fleet-snapshot-{name}-postgres"), description);
        compare(bench, scenario, &[&FIGURES], |variant| {
            let cpu_time = |snapshot_age: Option<u64>| {
                let server = large_postgres();
                let _snapshot = snapshot_age.map(|_| open_snapshot(&server)).transpose()?;
                let warm_up = Duration::from_secs(snapshot_age.unwrap_or(0).max(1));
                let plan = |url| FleetPlan {
                    warm_up,
                    ..plan(bench, url, work, replicas)
                };
                anyhow::Ok(on_postgres(bench, variant, &server, server.port(), plan)?.figures[1].1)
            };
            let (alone, beside) = (cpu_time(None)?, cpu_time(Some(bench.size(age, 0)))?);
            Ok(Measured::of(&[
                (FIGURES[0].0, beside),
                (FIGURES[1].0, alone),
                (FIGURES[2].0, beside / alone),
            ]))
        })?;
    }
    Ok(())
}

fn large_postgres() -> PostgresServer {
    let mut server = PostgresServer::start_durable();
    server.set("max_connections", "700");
    server
}

/// `port` is that of the server or of its pooler. `plan` gets the URL for the replicas.
fn on_postgres(
    bench: &Bench,
    variant: &str,
    server: &PostgresServer,
    port: u16,
    plan: impl FnOnce(String) -> FleetPlan,
) -> Result<Measured> {
    let proxy = Proxy::with_rtt(port, bench.rtt().unwrap_or_default());
    let (plan, mut sessions) = (plan(server.url_at(proxy.port())), HashMap::new());
    let prepare = || {
        if plan.work == FleetWork::Purge {
            server.sql(DEAD_LETTERS);
        }
    };
    let read = || Ok((proxy.commands(), float(cpu_time(server, &mut sessions)?) / 1e9));
    let mut measured = measure(bench, variant, &plan, prepare, read)?;
    measured
        .figures
        .push((FIGURES[2].0, sessions.len() as f64 / f64::from(plan.replicas)));
    Ok(measured)
}

fn each_case(
    bench: &Bench,
    backend: &str,
    cases: &[Case],
    run: impl Fn(&str, FleetWork, u32) -> Result<Measured>,
) -> Result<()> {
    for &replicas in bench.size(&[1, 30, 100][..], &[3]) {
        for &(name, description, work) in bench.size(cases, &[HOLD]) {
            let scenario = Scenario::new(&format!("fleet-{replicas}-{name}-{backend}"), description);
            compare(bench, scenario, &[&FIGURES], |variant| run(variant, work, replicas))?;
        }
    }
    Ok(())
}

fn plan(bench: &Bench, url: String, work: FleetWork, replicas: u32) -> FleetPlan {
    let time = Duration::from_secs(bench.size(5, 1));
    FleetPlan {
        url,
        replicas,
        work,
        warm_up: Duration::from_secs(4),
        time,
    }
}

/// `prepare` runs after the warm-up. `read` returns the requests so far, and the server's CPU time
/// in seconds.
fn measure(
    bench: &Bench,
    variant: &str,
    plan: &FleetPlan,
    prepare: impl FnOnce(),
    mut read: impl FnMut() -> Result<(usize, f64)>,
) -> Result<Measured> {
    let mut program = Worker::start(&calls::program(bench, variant)?, plan)?;
    program.ready()?;
    prepare();
    let before = read()?;
    program.go()?;
    program.ready()?;
    let after = read()?;
    program.go()?;
    let units: f64 = program.outcome()?;
    ensure!(units > 0.0, "nothing was completed");
    Ok(Measured::of(&[
        (FIGURES[0].0, (after.0 - before.0) as f64 / units),
        (FIGURES[1].0, (after.1 - before.1) * 1e3 / units),
    ]))
}
