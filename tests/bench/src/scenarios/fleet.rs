//! Scenarios `fleet-*`: what many replicas cost their server.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lock_test_postgres::PgBouncer;
use lock_tests::Proxy;

use super::jobs::{compare, cpu_time, new_postgres};
use crate::bench::{Bench, Measured, float};
use crate::calls::{self, FleetPlan, FleetWork};
use crate::report::Scenario;
use crate::server::Server;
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
const FIGURES: [(&str, &str); 3] = [("requests", ""), ("server CPU", "ms"), ("sessions of a replica", "")];

pub(crate) fn redis(bench: &Bench) -> Result<()> {
    each_case(bench, "redis", &CASES, |variant, work, replicas| {
        let server = Server::start(Some(bench.rtt().unwrap_or_default()));
        let read = || Ok((server.commands().context("a proxy")?, server.cpu_seconds()?));
        measure(bench, variant, &plan(bench, server.url(), work, replicas), read)
    })
}

pub(crate) fn postgres(bench: &Bench) -> Result<()> {
    for (backend, cases) in [("postgres", &CASES[..]), ("pgbouncer", &[HOLD])] {
        each_case(bench, backend, cases, |variant, work, replicas| {
            let mut server = new_postgres();
            server.set("max_connections", "700");
            let pooler = (backend == "pgbouncer").then(|| PgBouncer::to(&server));
            let port = pooler.as_ref().map_or(server.port(), PgBouncer::port);
            let proxy = Proxy::with_rtt(port, bench.rtt().unwrap_or_default());
            let mut sessions = HashMap::new();
            let read = || Ok((proxy.commands(), float(cpu_time(&server, &mut sessions)?) / 1e9));
            let plan = plan(bench, server.url_at(proxy.port()), work, replicas);
            let mut measured = measure(bench, variant, &plan, read)?;
            measured
                .figures
                .push((FIGURES[2].0, sessions.len() as f64 / f64::from(replicas)));
            Ok(measured)
        })?;
    }
    Ok(())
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
        time,
    }
}

/// `read` returns the requests so far, and the server's CPU time in seconds.
fn measure(
    bench: &Bench,
    variant: &str,
    plan: &FleetPlan,
    mut read: impl FnMut() -> Result<(usize, f64)>,
) -> Result<Measured> {
    let mut program = Worker::start(&calls::program(bench, variant)?, plan)?;
    program.ready()?;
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
