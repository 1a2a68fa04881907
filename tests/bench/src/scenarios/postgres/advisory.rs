//! Scenarios `postgres-advisory-*`: one transaction under `pg_advisory_xact_lock`, and the same
//! transaction tied to a lease, as the guide writes it.

use std::time::Instant;

use anyhow::Result;
use futures_util::future::{join_all, try_join_all};
use lock_runtime::postgres::Tie;
use lock_runtime::{LockManager, distributed_lock};
use tokio_postgres::{Client, NoTls, Statement};

use super::{OURS, runtime, within};
use crate::bench::{Bench, LIMIT, Measured};
use crate::report::{Failures, Scenario};
use crate::work::repeat_until;

pub(super) const TABLE: &str = "SET ROLE shop;
    CREATE TABLE accounts (id bigint PRIMARY KEY, cents bigint NOT NULL);
    INSERT INTO accounts SELECT generate_series(0, 15), 0";

const ADVISORY: &str = "pg_advisory_xact_lock";

/// The name of each scenario, what it measures, and its numbers of tasks and of keys.
pub(super) const CASES: [(&str, &str, usize, i64); 3] = [
    ("advisory-one-task", "a locked transaction, one task", 1, 1),
    (
        "advisory-own-keys",
        "a locked transaction, 16 tasks with own keys",
        16,
        16,
    ),
    ("advisory-one-key", "a locked transaction, 16 tasks with one key", 16, 1),
];

struct Session {
    client: Client,
    lock: Statement,
    tie: Statement,
    update: Statement,
}

impl Session {
    async fn connect(url: &str) -> Result<Self> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        let update = "UPDATE accounts SET cents = cents + 1 WHERE id = $1";
        Ok(Self {
            lock: client.prepare("SELECT pg_advisory_xact_lock($1)").await?,
            tie: client.prepare(Tie::SQL).await?,
            update: client.prepare(update).await?,
            client,
        })
    }

    async fn with_advisory_lock(&self, id: i64) -> Result<()> {
        self.client.batch_execute("BEGIN").await?;
        self.client.execute(&self.lock, &[&id]).await?;
        self.update_and_commit(id).await
    }

    #[distributed_lock(key = "account:<id>", on_conflict = "retry", manager = locks)]
    async fn with_lease(&self, locks: &LockManager, id: i64) -> Result<()> {
        self.client.batch_execute("BEGIN").await?;
        let tie = Tie::current()?;
        self.client.execute(&self.tie, &[&tie.value()]).await?;
        self.update_and_commit(id).await
    }

    async fn update_and_commit(&self, id: i64) -> Result<()> {
        self.client.execute(&self.update, &[&id]).await?;
        Ok(self.client.batch_execute("COMMIT").await?)
    }
}

pub(super) fn run(bench: &Bench, scenario: Scenario, url: &str, tasks: usize, keys: i64) -> Result<()> {
    if !bench.wants(&scenario.name) {
        return Ok(());
    }
    let mut scenario = scenario.base(ADVISORY).samples("µs for a transaction");
    let runtime = runtime()?;
    // The manager connects first, because it creates the function that the sessions prepare.
    let locks = runtime.block_on(LockManager::connect(url))?;
    let sessions = runtime.block_on(try_join_all((0..tasks).map(|_| Session::connect(url))))?;
    bench.rounds(&mut scenario, bench.size(7, 2), &[ADVISORY, OURS], |variant| {
        let cycle = &async |session: &Session, id: i64| match variant {
            ADVISORY => session.with_advisory_lock(id).await,
            _ => session.with_lease(&locks, id).await,
        };
        // Try one call first, so that a broken variant fails here instead of spinning in the loop.
        runtime.block_on(within(LIMIT, cycle(&sessions[0], 0)))??;
        let began = Instant::now();
        let tasks = sessions.iter().zip((0..keys).cycle());
        let all = tasks.map(|(session, id)| repeat_until(began + bench.window(), move || cycle(session, id)));
        let (samples, failures) = Failures::merge(runtime.block_on(within(LIMIT, join_all(all)))?);
        let calls = samples.len() as f64 / began.elapsed().as_secs_f64();
        let mut measured = Measured::distribution(samples, failures);
        measured.figures.push(("calls", calls));
        Ok(measured)
    });
    bench.finish(scenario)
}
