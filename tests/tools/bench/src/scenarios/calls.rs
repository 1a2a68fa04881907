//! Scenarios `calls-*` and `postgres-calls-*`: each kind of annotated call, and with `--baseline` the
//! same calls with another revision of the library.

use std::cell::LazyCell;
use std::time::Duration;

use anyhow::Result;

use crate::bench::{Bench, Measured};
use crate::calls::{self, BASELINE, BY_HAND, Call, Measurement, Plan, RSLOCK};
use crate::report::{Failures, Scenario};
use crate::server::Server;

const OURS: &str = "ours";
const OTHER_SCHEMA: &str = "another schema";

/// The name, the function, the number of processes, the tasks in each, and the round-trip time in
/// milliseconds.
type Case = (&'static str, Call, u32, u32, u64);

const CASES: [Case; 19] = [
    ("retry", Call::OneKey, 1, 1, 20),
    ("replace", Call::Replace, 1, 1, 20),
    ("run", Call::Run, 1, 1, 20),
    ("guard", Call::Guard, 1, 1, 20),
    ("long-key", Call::LongKey, 1, 1, 20),
    ("large-once", Call::LargeOnce, 1, 1, 20),
    ("shared", Call::Shared, 1, 1, 20),
    ("permits", Call::Permits, 1, 1, 20),
    ("two-keys", Call::CommonKey, 1, 1, 20),
    ("once", Call::Once, 1, 1, 20),
    ("queue", Call::Direct, 1, 1, 20),
    ("fail", Call::OwnKey, 1, 1, 20),
    ("skip", Call::Skip, 1, 1, 20),
    ("load-own-keys", Call::Retry, 1, 64, 1),
    ("load-replace", Call::Replace, 1, 64, 1),
    ("load-two-keys", Call::TwoKeys, 1, 64, 1),
    ("load-one-key", Call::OneKey, 1, 64, 40),
    ("load-processes", Call::OneKey, 4, 16, 40),
    ("load-worker", Call::Job, 1, 128, 20),
];

pub(crate) fn redis(bench: &Bench) -> Result<()> {
    for case @ (name, ..) in CASES {
        let scenario = scenario(bench, &format!("calls-{name}"), case);
        if !bench.wants(&scenario.name) {
            continue;
        }
        let peers = if name == "retry" {
            vec![BY_HAND, RSLOCK]
        } else {
            Vec::new()
        };
        compare(bench, scenario, peers, |variant| {
            measure(bench, variant, case, &Server::redis())
        })?;
    }
    Ok(())
}

pub(crate) fn postgres(bench: &Bench, major: u32) -> Result<()> {
    for case @ (name, ..) in CASES {
        let scenario = scenario(bench, &format!("postgres-calls-{name}-{major}"), case);
        if !bench.wants(&scenario.name) {
            continue;
        }
        let others = match name {
            "retry" | "load-own-keys" => vec![OTHER_SCHEMA],
            _ => Vec::new(),
        };
        let servers = [(); 2].map(|()| LazyCell::new(Server::postgres));
        compare(bench, scenario, others, |variant| {
            measure(bench, variant, case, &servers[usize::from(variant == BASELINE)])
        })?;
    }
    Ok(())
}

fn rtt(bench: &Bench, (.., milliseconds): Case) -> Duration {
    bench.rtt().unwrap_or(Duration::from_millis(milliseconds))
}

fn scenario(bench: &Bench, name: &str, case @ (_, _, processes, tasks, _): Case) -> Scenario {
    let rtt = rtt(bench, case);
    let mut scenario = Scenario::new(name, &format!("{processes} × {tasks} tasks at {rtt:?}"));
    if let Some(revision) = bench.baseline() {
        scenario = scenario.base(BASELINE).note(format!("The baseline is {revision}."));
    }
    if tasks == 1 {
        scenario = scenario.figures(&[("time", "ms")]);
    }
    scenario.figures(&[("calls", "/s"), ("p99", "ms")])
}

fn compare(
    bench: &Bench,
    mut scenario: Scenario,
    mut variants: Vec<&'static str>,
    run: impl FnMut(&'static str) -> Result<Measured>,
) -> Result<()> {
    variants.push(OURS);
    variants.extend(bench.baseline().map(|_| BASELINE));
    bench.rounds(&mut scenario, bench.size(3, 2), &variants, run);
    bench.finish(scenario)
}

fn measure(bench: &Bench, variant: &str, case: Case, server: &Server) -> Result<Measured> {
    let route = server.route(rtt(bench, case))?;
    let (_, call, processes, tasks, _) = case;
    let query = match variant {
        OTHER_SCHEMA => "?lock_schema=shop_locks",
        // Beside the other schema, the default is created only if it is named.
        OURS if route.url.starts_with("postgres") => "?lock_schema=distributed_lock",
        _ => "",
    };
    let plan = Plan {
        url: format!("{}{query}", route.url),
        namespace: calls::new_namespace(),
        call,
        tasks,
        // A job takes several round trips, so measure for longer.
        time: bench.window() * if call == Call::Job { 3 } else { 1 },
    };
    let plans = vec![plan; processes as usize];
    Ok(figures(&calls::measure(&calls::program(bench, variant)?, &plans)?))
}

fn figures(measurement: &Measurement) -> Measured {
    let calls = measurement.throughput();
    Measured {
        failures: Failures::new(measurement.failed, measurement.error.clone()),
        ..Measured::of(&[("calls", calls), ("time", 1e3 / calls), ("p99", measurement.p99_ms())])
    }
}
