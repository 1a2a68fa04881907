//! Scenarios `jobs-scheduled-*`: how much a million jobs for a later time slow down the other jobs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::PostgresServer;
use lock_tests::RedisServer;

use super::{OURS, Server, start};
use crate::bench::{Bench, Measured};
use crate::calls::JobWork;
use crate::report::Scenario;

const WITHOUT: &str = "without scheduled jobs";
const WITH: &str = "with scheduled jobs";
const DAY: Duration = Duration::from_secs(86_400);
/// A script blocks Redis, so it must end before a request times out.
const COPIES_PER_SCRIPT: u32 = 10_000;

pub(super) fn run(bench: &Bench, backend: &str, new_server: fn() -> Server) -> Result<()> {
    let count = bench.size(1_000_000, 10_000);
    let description = format!("a worker with concurrency 128, beside {count} jobs for tomorrow");
    let mut scenario = Scenario::new(&format!("jobs-scheduled-{backend}"), &description).base(WITHOUT);
    if !bench.wants(&scenario.name) {
        return Ok(());
    }
    let (empty, full) = (new_server(), new_server());
    fill(&full, count)?;
    bench.log(&format!("{count} jobs are scheduled"));
    let jobs = match full {
        Server::Redis(_) => bench.size(6000, 300),
        Server::Postgres(_) => bench.size(1500, 300),
    };
    bench.rounds(&mut scenario, bench.size(7, 2), &[WITHOUT, WITH], |variant| {
        let server = if variant == WITH { &full } else { &empty };
        let route = server.route(bench.rtt().unwrap_or_default())?;
        let urls = [route.url.clone(), route.url.clone()];
        let mut program = start(bench, OURS, urls, JobWork::Throughput, jobs)?;
        program.go()?;
        let [enqueued, run] = program.outcome::<[Duration; 2]>()?.map(|time| 1.0 / time.as_secs_f64());
        Ok(Measured::of(&[("jobs run", run), ("jobs enqueued", enqueued)]))
    });
    bench.finish(scenario.clone().figures(&[("jobs run", "/s")]))?;
    bench.finish(scenario.figures(&[("jobs enqueued", "/s")]))
}

/// Its first keys are also those of the jobs that are measured.
#[distributed_lock(key = "timed:<key>", on_conflict = "queue")]
async fn remind(key: u32) -> Result<(), LockError> {
    Ok(())
}

/// Schedules `count` jobs, each with its own key and time.
#[tokio::main(flavor = "current_thread")]
async fn fill(server: &Server, count: u32) -> Result<()> {
    let locks = LockManager::connect(server.url()).await?;
    locks.queue().enqueue(remind(0)).delay(DAY).await?;
    // The server copies that job, because a request for each one would take minutes.
    match server {
        Server::Redis(server) => copy_on_redis(server, count - 1)?,
        Server::Postgres(server) => copy_on_postgres(server, count - 1),
    }
    let scheduled = locks.queue().counts().await?.scheduled;
    ensure!(
        scheduled == u64::from(count),
        "{scheduled} jobs are scheduled, of {count}"
    );
    Ok(())
}

fn copy_on_redis(server: &RedisServer, copies: u32) -> Result<()> {
    let keys = server.keys();
    let queue = keys.iter().find_map(|key| key.strip_suffix(":scheduled"));
    let queue = queue.context("Redis has no key for scheduled jobs")?;
    let [jobs, payloads, scheduled, groups] =
        ["jobs", "payloads", "scheduled", "scheduled_groups"].map(|name| format!("{queue}:{name}"));
    let script = include_str!("copy_job.lua");
    for first in (1..=copies).step_by(COPIES_PER_SCRIPT as usize) {
        let [first, last] = [first, copies.min(first + COPIES_PER_SCRIPT - 1)].map(|number| number.to_string());
        server.cli(&[
            "EVAL", script, "4", &jobs, &payloads, &scheduled, &groups, &first, &last,
        ]);
    }
    Ok(())
}

fn copy_on_postgres(server: &PostgresServer, copies: u32) {
    server.sql(&format!(
        "INSERT INTO distributed_lock.job (id, namespace, key, state, is_new, position, payload, stored_at,
           state_at, first_due_at, due_at, delay_ms, attempts, job_group)
         SELECT id_of_copy, namespace, 'timed:' || n, state, is_new, position + n * 1000, payload, stored_at,
           due, due, due, delay_ms, attempts, rtrim(job_group, '0') || n
         FROM distributed_lock.job, generate_series(1, {copies}) n,
           LATERAL (SELECT md5(n::text)::uuid id_of_copy, due_at + n * interval '1 ms' due) copy;
         UPDATE distributed_lock.namespace SET scheduled = scheduled + {copies}"
    ));
    // Otherwise the server would do this work during the rounds.
    server.sql("VACUUM ANALYZE distributed_lock.job");
    server.sql("CHECKPOINT");
}
