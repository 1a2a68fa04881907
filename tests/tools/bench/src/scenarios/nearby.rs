//! Scenarios `nearby-*`: what a call costs the client and a Redis server on loopback, beside rslock
//! and a hand-written lock or semaphore.

use std::time::Duration;

use anyhow::Result;

use crate::bench::{Bench, Measured, float};
use crate::calls::{self, BASELINE, BY_HAND, Call, Plan, RSLOCK};
use crate::report::{Failures, Scenario};
use crate::server::Server;

const OURS: &str = "ours";
const LOCKS: &[&str] = &[BY_HAND, RSLOCK];
/// rslock has no semaphore.
const SEMAPHORES: &[&str] = &[BY_HAND];

/// The name, the function, the number of tasks, and the peers.
const CASES: [(&str, Call, u32, &[&str]); 9] = [
    ("retry-64", Call::Retry, 64, LOCKS),
    ("retry-1", Call::Retry, 1, LOCKS),
    ("fail", Call::OwnKey, 64, LOCKS),
    ("once", Call::Once, 64, LOCKS),
    ("cached", Call::Cached, 64, LOCKS),
    ("shared-own-keys", Call::Shared, 64, SEMAPHORES),
    ("shared-one-key", Call::SharedOneKey, 64, SEMAPHORES),
    ("permits-own-keys", Call::Permits, 64, SEMAPHORES),
    ("permits-one-key", Call::PermitsOfOneKey, 64, SEMAPHORES),
];

pub(crate) fn run(bench: &Bench) -> Result<()> {
    for (name, call, tasks, peers) in CASES {
        let scenario = new_scenario(bench, name, &format!("{tasks} tasks"));
        let mut scenario = scenario.figures(&[("calls", "/s"), ("server", "µs")]);
        if bench.wants(&scenario.name) {
            let run = |variant| rate_and_server_time(bench, variant, call, tasks);
            bench.rounds(&mut scenario, bench.size(7, 2), &variants(bench, peers), run);
            bench.finish(scenario)?;
        }
    }
    let scenario = new_scenario(bench, "instructions", "64 tasks with `\"retry\"`");
    let mut scenario = scenario.figures(&[("instructions", "")]);
    if bench.wants(&scenario.name) {
        bench.rounds(&mut scenario, 1, &variants(bench, LOCKS), |variant| {
            let server = Server::start(bench.rtt());
            let plan = plan(&server, Call::Retry, 64, Duration::from_secs(bench.size(10, 4)));
            let instructions = calls::instructions(&calls::program(bench, variant)?, &plan)?;
            Ok(Measured::of(&[("instructions", instructions)]))
        });
        bench.finish(scenario)?;
    }
    Ok(())
}

fn new_scenario(bench: &Bench, name: &str, description: &str) -> Scenario {
    let scenario = Scenario::new(&format!("nearby-{name}"), description).base(BY_HAND);
    match bench.baseline() {
        Some(_) => scenario.base(BASELINE),
        None => scenario,
    }
}

fn variants(bench: &Bench, peers: &[&'static str]) -> Vec<&'static str> {
    let mut variants = peers.to_vec();
    variants.push(OURS);
    if bench.baseline().is_some() {
        variants.push(BASELINE);
    }
    variants
}

fn rate_and_server_time(bench: &Bench, variant: &str, call: Call, tasks: u32) -> Result<Measured> {
    let server = Server::start(bench.rtt());
    let plan = plan(&server, call, tasks, bench.window());
    let workers = calls::warm_up(&calls::program(bench, variant)?, &[plan])?;
    let before = server.cpu_seconds()?;
    let measurement = calls::finish(workers)?;
    let micros = (server.cpu_seconds()? - before) * 1e6 / float(measurement.completed);
    Ok(Measured {
        failures: Failures::new(measurement.failed, measurement.error.clone()),
        ..Measured::of(&[("calls", measurement.throughput()), ("server", micros)])
    })
}

fn plan(server: &Server, call: Call, tasks: u32, time: Duration) -> Plan {
    Plan {
        url: server.url(),
        namespace: "lock:".to_owned(),
        call,
        tasks,
        time,
    }
}
