//! Scenarios `busy-*` and `postgres-busy-*`: one key that is always wanted, with a body of 5 ms.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::try_join_all;
use lock_test_postgres::{PgBouncer, PostgresServer};
use tokio_postgres::NoTls;

use crate::bench::{Bench, Measured};
use crate::calls::{self, BASELINE, Call, Hold, Measurement, Mode, Patience, Plan};
use crate::delay::Delay;
use crate::report::{Failures, Scenario, statistics};
use crate::server::Server;

const OURS: &str = "ours";
const ADVISORY: &str = "pg_advisory_lock";
const PATIENT: &str = "ours, patient callers";
const MUTEX: &str = "tokio's Mutex";

const WRITER: Call = Call::Busy(Mode::Exclusive);
const DROPPED: Call = Call::Overload(Patience::Dropped);
const WAIT: Call = Call::Overload(Patience::Wait);

/// The name, the call of each process, `Plan::tasks`, and the round-trip time in milliseconds.
type Case = (&'static str, &'static [Call], u32, u64);

const CASES: [Case; 10] = [
    ("1x16", &[WRITER], 16, 20),
    ("4x16", &[WRITER; 4], 16, 20),
    ("8x1", &[WRITER; 8], 1, 20),
    ("near", &[WRITER; 8], 1, 1),
    ("permits", &[Call::Busy(Mode::TwoPermits); 8], 1, 20),
    ("reader", &[WRITER, WRITER, WRITER, Call::Busy(Mode::Shared)], 1, 20),
    ("dropped-1", &[DROPPED], 300, 20),
    ("dropped-4", &[DROPPED; 4], 75, 20),
    ("wait-1", &[WAIT], 300, 20),
    ("wait-4", &[WAIT; 4], 75, 20),
];

#[derive(Clone, Copy, PartialEq)]
enum Backend {
    Redis,
    Postgres,
    PgBouncer,
}

pub(crate) fn redis(bench: &Bench) -> Result<()> {
    let run = |case: Case| compare(bench, &format!("busy-{}", case.0), Backend::Redis, case);
    CASES.into_iter().try_for_each(run)
}

pub(crate) fn postgres(bench: &Bench, major: u32) -> Result<()> {
    let run = |backend, case: Case| compare(bench, &format!("postgres-busy-{}-{major}", case.0), backend, case);
    CASES.into_iter().try_for_each(|case| run(Backend::Postgres, case))?;
    run(Backend::PgBouncer, ("pgbouncer", &[WRITER; 8], 1, 20))
}

fn compare(bench: &Bench, name: &str, backend: Backend, case: Case) -> Result<()> {
    if !bench.wants(name) {
        return Ok(());
    }
    let (_, calls, tasks, milliseconds) = case;
    let rtt = bench.rtt().unwrap_or(Duration::from_millis(milliseconds));
    let is_overload = matches!(calls[0], Call::Overload(_));
    let has_peer = backend == Backend::Postgres && calls.iter().all(|call| *call == WRITER);
    let variants = [
        is_overload.then_some(PATIENT),
        bench.baseline().map(|_| BASELINE),
        Some(OURS),
        has_peer.then_some(ADVISORY),
        (calls == [DROPPED]).then_some(MUTEX),
    ];
    let variants: Vec<_> = variants.into_iter().flatten().collect();
    let figures: &[_] = match tasks {
        1 => &[("idle", "ms"), ("round trips", ""), ("holds", "/s")],
        _ => &[("holds", "/s")],
    };
    let unit = if is_overload { "calls a second" } else { "tasks" };
    let description = format!("{} × {tasks} {unit} at {rtt:?}", calls.len());
    let mut scenario = Scenario::new(name, &description).base(variants[0]).figures(figures);
    bench.rounds(&mut scenario, bench.size(3, 1), &variants, |variant| {
        let measurement = on_new_server(backend, rtt, |url| measure(bench, variant, case, url))?;
        Ok(summarize(measurement, rtt))
    });
    bench.finish(scenario)
}

/// Each run gets its own server, because the schemas of two revisions may differ.
fn on_new_server<T>(backend: Backend, rtt: Duration, run: impl FnOnce(String) -> Result<T>) -> Result<T> {
    if backend == Backend::Redis {
        let server = Server::redis();
        let route = server.route(rtt)?;
        return run(route.url.clone());
    }
    let server = PostgresServer::start_durable();
    let pooler = (backend == Backend::PgBouncer).then(|| PgBouncer::to(&server));
    let proxy = Delay::start(pooler.as_ref().map_or(server.port(), PgBouncer::port), rtt)?;
    run(server.url_at(proxy.port()))
}

fn measure(bench: &Bench, variant: &str, (_, calls, tasks, _): Case, url: String) -> Result<Measurement> {
    let time = bench.window() * 4;
    if variant == ADVISORY {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        return runtime.block_on(advisory(&url, calls.len() * tasks as usize, time));
    }
    let plan = |call: &Call| Plan {
        url: url.clone(),
        namespace: "bench".to_owned(),
        call: match variant {
            PATIENT => Call::Overload(Patience::Unlimited),
            MUTEX => Call::Overload(Patience::TokioMutex),
            _ => *call,
        },
        tasks,
        time,
    };
    let plans: Vec<_> = calls.iter().map(plan).collect();
    calls::measure(&calls::program(bench, variant)?, &plans)
}

/// Takes a session's advisory lock in a loop, with one connection for each task.
async fn advisory(url: &str, tasks: usize, time: Duration) -> Result<Measurement> {
    let connect = async |_| {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        anyhow::Ok(client)
    };
    let (clients, start) = (try_join_all((0..tasks).map(connect)).await?, Instant::now());
    let holds = try_join_all(clients.iter().map(async |client| {
        let mut holds = Vec::new();
        while start.elapsed() < time {
            client.batch_execute("SELECT pg_advisory_lock(1)").await?;
            holds.push(Hold::run(Mode::Exclusive).await);
            client.batch_execute("SELECT pg_advisory_unlock(1)").await?;
        }
        anyhow::Ok(holds)
    }));
    let holds = holds.await?.concat();
    Ok(Measurement {
        completed: holds.len() as u64,
        elapsed: start.elapsed(),
        holds,
        ..Measurement::default()
    })
}

fn summarize(mut measurement: Measurement, rtt: Duration) -> Measured {
    let rate = measurement.throughput();
    let holds = &mut measurement.holds;
    holds.sort_by_key(|hold| hold.began);
    let has_mode = |mode| holds.iter().any(|hold| hold.mode == mode);
    // A permit passes to the next hold but one. If there is a reader, only its waits count.
    let (step, has_reader) = (1 + usize::from(has_mode(Mode::TwoPermits)), has_mode(Mode::Shared));
    let pairs = holds.iter().zip(holds.iter().skip(step));
    let gaps: Vec<_> = pairs
        .filter(|(_, next)| !has_reader || next.mode == Mode::Shared)
        .map(|(last, next)| next.began.duration_since(last.ended).unwrap_or_default().as_secs_f64())
        .collect();
    let idle = statistics::mean(&gaps).unwrap_or(f64::NAN);
    Measured {
        failures: Failures::new(measurement.failed, measurement.error),
        ..Measured::of(&[
            ("holds", rate),
            ("idle", idle * 1e3),
            ("round trips", idle / rtt.as_secs_f64()),
        ])
    }
}
