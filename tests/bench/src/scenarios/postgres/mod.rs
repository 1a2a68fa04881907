//! Scenarios `postgres-*`: what a lock costs on PostgreSQL.

mod advisory;

mod payment;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use lock_runtime::LockManager;
use lock_test_postgres::PostgresServer;
use lock_tests::Proxy;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use crate::bench::{Bench, LIMIT, Measured};
use crate::report::{Failures, Scenario};

const OURS: &str = "ours";
/// The default of `checkpoint_timeout`. After a checkpoint, the first change of each page logs the
/// whole page.
const CHECKPOINT_PERIOD: Duration = Duration::from_secs(300);

pub(crate) fn run(bench: &Bench) -> Result<()> {
    let mut server = PostgresServer::start();
    server.set("fsync", "on");

    server.sql(advisory::TABLE);
    let proxy = bench.rtt().map(|rtt| Proxy::with_rtt(server.port(), rtt));
    let url = url(&server, proxy.as_ref());
    let version = server.sql("SHOW server_version");
    let major = server.sql("SHOW server_version_num").parse::<u32>()? / 10_000;
    let scenario = |name: &str, what: &str| {
        Scenario::new(&format!("postgres-{name}-{major}"), what).note(format!("PostgreSQL {version}, with `fsync`."))
    };

    super::calls::postgres(bench, major)?;
    super::busy::postgres(bench, major)?;
    payment::run(
        bench,
        scenario("payment", "one INSERT with an idempotency key"),
        &server,
    )?;

    for (name, what, tasks, keys) in advisory::CASES {
        let scenario = scenario(name, what).figures(&[("calls", "/s"), ("p50", "µs"), ("p99", "µs")]);
        advisory::run(bench, scenario, &url, tasks, keys)?;
    }
    let handoff = scenario("handoff", "from a release to the body of another manager")
        .figures(&[("p50", "ms"), ("p99", "ms"), ("mean", "ms")])
        .samples("ms from the start of the release to the body");
    let times = bench.steps(bench.size(500, 100), 6);
    once(bench, handoff, LIMIT, async || next_holder(&url, times).await)?;

    // The next scenarios count writes, so autovacuum must not add any.
    server.set("autovacuum", "off");
    server.set("track_functions", "pl");
    let waiting = scenario("waiters", "100 waiters in 20 managers").figures(&[("writes", "")]);
    once(bench, waiting, LIMIT, async || waiters(&server, &url).await)?;
    let time = bench.size(CHECKPOINT_PERIOD, Duration::from_secs(10));
    let what = format!("1,000 leases of 30 s, held for {} s", time.as_secs());
    let renewal = scenario("renewal", &what).figures(&[("statements", "/s"), ("log", "GB/day")]);
    once(bench, renewal, LIMIT + time, async || {
        renewals(&server, &url, time).await
    })
}

/// The URL of the server, through the proxy if there is one.
pub(super) fn url(server: &PostgresServer, proxy: Option<&Proxy>) -> String {
    server.url_at(proxy.map_or(server.port(), Proxy::port))
}

fn runtime() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

/// Fails if `work` hangs. These scenarios run in the driver, so there is no worker to kill.
async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T> {
    timeout(limit, work).await.context("did not finish in time")
}

/// Runs a scenario for one round, with this library as the only variant.
fn once(
    bench: &Bench,
    mut scenario: Scenario,
    limit: Duration,
    work: impl AsyncFn() -> Result<Measured>,
) -> Result<()> {
    if !bench.wants(&scenario.name) {
        return Ok(());
    }
    // Log the start, because the round can take minutes.
    bench.log(&format!("{}: {}", scenario.name, scenario.description));
    bench.rounds(&mut scenario, 1, &[OURS], |_| {
        runtime()?.block_on(within(limit, work()))?
    });
    bench.finish(scenario)
}

async fn until_waiting(locks: &LockManager, key: &str, count: u64) -> Result<()> {
    while locks.inspect(key).await?.is_none_or(|holder| holder.waiters() < count) {
        sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}

/// Measures the time from a release to the next holder. Two managers stand in for two processes.
async fn next_holder(url: &str, times: u32) -> Result<Measured> {
    const KEY: &str = "handoff";
    let (locks, other) = (LockManager::connect(url).await?, LockManager::connect(url).await?);
    let mut samples = Vec::new();
    for _ in 0..times {
        let guard = locks.lock(KEY).acquire().await?;
        let release = async {
            until_waiting(&locks, KEY, 1).await?;
            let released = Instant::now();
            guard.release().await?;
            anyhow::Ok(released)
        };
        let acquire = async { Ok(other.lock(KEY).run(async { Instant::now() }).await?) };
        let (released, acquired) = tokio::try_join!(release, acquire)?;
        samples.push((acquired - released).as_secs_f64() * 1e3);
    }
    Ok(Measured::distribution(samples, Failures::default()))
}

async fn waiters(server: &PostgresServer, url: &str) -> Result<Measured> {
    const KEY: &str = "contended";
    let long = Duration::from_secs(3_600);
    let locks = LockManager::connect(url).await?;
    let _guard = locks.lock(KEY).ttl(long).acquire().await?;
    let mut waiting = tokio::task::JoinSet::new();
    for manager in try_join_all((0..20).map(|_| LockManager::connect(url))).await? {
        for manager in vec![manager; 5] {
            waiting.spawn(async move { manager.lock(KEY).wait(long).acquire().await });
        }
    }
    // Only a transaction that writes or locks a row gets an id, so the ids count the writes.
    let next_id = || {
        server
            .sql("SELECT pg_snapshot_xmax(pg_current_snapshot())")
            .parse::<f64>()
    };
    let count = async {
        until_waiting(&locks, KEY, 100).await?;
        let before = next_id()?;
        sleep(Duration::from_secs(10)).await;
        anyhow::Ok(next_id()? - before)
    };
    // Report a waiter's error at once. Otherwise `count` would wait until the timeout.
    let writes = tokio::select! {
        writes = count => writes?,
        Some(ended) = waiting.join_next() => {
            drop(ended?.context("a waiter failed")?);
            bail!("a waiter acquired a lock that is held");
        }
    };
    waiting.shutdown().await;
    Ok(Measured::of(&[("writes", writes)]))
}

async fn renewals(server: &PostgresServer, url: &str, time: Duration) -> Result<Measured> {
    let locks = LockManager::connect(url).await?;
    let guards = try_join_all((0..1_000).map(async |id| {
        // Spread the leases over the renewal period, which is the worst case for batching.
        sleep(Duration::from_millis(10) * id).await;
        locks
            .lock(format!("order:{id}"))
            .ttl(Duration::from_secs(30))
            .acquire()
            .await
    }))
    .await?;
    // The server updates its statistics once a second, and the acquisitions must not be counted.
    sleep(Duration::from_secs(2)).await;
    let totals = || -> Result<(f64, f64)> {
        let statements = server.sql("SELECT calls FROM pg_stat_user_functions WHERE funcname = 'apply'");
        Ok((
            statements.parse()?,
            server.sql("SELECT pg_current_wal_insert_lsn() - '0/0'").parse()?,
        ))
    };
    server.sql("CHECKPOINT");
    let before = totals()?;
    sleep(time).await;
    let (after, seconds) = (totals()?, time.as_secs_f64());
    let lost = guards.iter().filter(|guard| !guard.lease().is_held()).count();
    ensure!(lost == 0, "{lost} leases were lost");
    let mut measured = Measured::of(&[("statements", (after.0 - before.0) / seconds)]);
    // A shorter run would overstate the WAL volume, because of full-page writes after the checkpoint.
    if time == CHECKPOINT_PERIOD {
        let log = (after.1 - before.1) / seconds * 86_400.0 / 1e9;
        measured.figures.push(("log", log));
    }
    Ok(measured)
}
