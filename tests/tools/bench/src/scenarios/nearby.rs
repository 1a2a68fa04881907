//! Scenarios `nearby-*`: what a call costs the client and a Redis server on loopback, beside a
//! hand-written lock and rslock. Each task has its own key.

use std::time::Duration;

use anyhow::Result;

use crate::bench::{Bench, Measured, float};
use crate::calls::{self, BASELINE, BY_HAND, Call, Plan, RSLOCK};
use crate::report::{Failures, Scenario};
use crate::server::Server;

/// The name, the function, and the number of tasks.
const CASES: [(&str, Call, u32); 6] = [
    ("retry-64", Call::Retry, 64),
    ("retry-1", Call::Retry, 1),
    ("fail", Call::OwnKey, 64),
    ("once", Call::Once, 64),
    ("shared", Call::Shared, 64),
    ("permits", Call::Permits, 64),
];

pub(crate) fn run(bench: &Bench) -> Result<()> {
    let mut variants = vec![BY_HAND, RSLOCK, "ours"];
    variants.extend(bench.baseline().map(|_| BASELINE));
    for (name, call, tasks) in CASES {
        let scenario = Scenario::new(&format!("nearby-{name}"), &format!("{tasks} tasks"));
        let mut scenario = scenario.base(BY_HAND).figures(&[("calls", "/s"), ("server", "µs")]);
        if bench.wants(&scenario.name) {
            let run = |variant| rate_and_server_time(bench, variant, call, tasks);
            bench.rounds(&mut scenario, bench.size(7, 2), &variants, run);
            bench.finish(scenario)?;
        }
    }
    let scenario = Scenario::new("nearby-instructions", "64 tasks with `\"retry\"`");
    let mut scenario = scenario.base(BY_HAND).figures(&[("instructions", "")]);
    if bench.wants(&scenario.name) {
        bench.rounds(&mut scenario, 1, &variants, |variant| {
            let server = Server::start(bench.rtt());
            let plan = plan(&server, Call::Retry, 64, Duration::from_secs(bench.size(10, 4)));
            let instructions = calls::instructions(&calls::program(bench, variant)?, &plan)?;
            Ok(Measured::of(&[("instructions", instructions)]))
        });
        bench.finish(scenario)?;
    }
    Ok(())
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
