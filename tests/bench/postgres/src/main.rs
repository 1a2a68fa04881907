//! What a lock costs on PostgreSQL, beside statements by hand over the same client: `cargo xtask bench-postgres`.

mod by_hand;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use lock_runtime::{LockError, LockManager, distributed_lock};
use lock_test_postgres::PostgresServer;
use tokio::time::sleep;

use crate::by_hand::{ByHand, Protocol};

const ROUNDS: usize = 7;
const ROUND: Duration = Duration::from_secs(1);
const TASKS: usize = 64;
/// The default of `checkpoint_timeout`. After a checkpoint, the first change of each page logs the whole page.
const CHECKPOINT_PERIOD: Duration = Duration::from_secs(300);

#[distributed_lock(key = "order:<id>", manager = locks)]
async fn call(locks: &LockManager, id: usize) -> Result<(), LockError> {
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut server = PostgresServer::start();
    server.set("fsync", "on");
    server.sql(by_hand::TABLE);
    println!("PostgreSQL {}\n", server.sql("SHOW server_version"));
    let locks = LockManager::connect(server.url()).await?;
    own_locks(&server.url(), &locks).await?;
    next_holder(&server.url(), &locks).await?;
    drop(locks);
    // Nothing else must write from here on.
    server.set("autovacuum", "off");
    server.set("track_functions", "pl");
    let locks = LockManager::connect(server.url()).await?;
    waiters(&server, &locks).await?;
    renewals(&server, &locks).await
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The three clients take turns, so that a change of the machine's load hits all of them.
async fn own_locks(url: &str, locks: &LockManager) -> Result<()> {
    let connections = try_join_all((0..TASKS).map(|_| ByHand::connect(url))).await?;
    let task = async |protocol: Option<Protocol>, id: usize| {
        let (began, mut times) = (Instant::now(), Vec::new());
        while began.elapsed() < ROUND {
            let start = Instant::now();
            match protocol {
                None => call(locks, id).await?,
                Some(protocol) => connections[id].cycle(protocol, id).await?,
            }
            times.push(start.elapsed().as_secs_f64() * 1e6);
        }
        anyhow::Ok(times)
    };
    for (tasks, what) in [(1, "one task, p50 in µs"), (TASKS, "64 tasks, calls a second")] {
        let mut figures = [const { Vec::new() }; 3];
        for _ in 0..ROUNDS {
            for (protocol, figures) in [None, Some(Protocol::Unprepared), Some(Protocol::Prepared)]
                .into_iter()
                .zip(&mut figures)
            {
                let began = Instant::now();
                let times = try_join_all((0..tasks).map(|id| task(protocol, id))).await?.concat();
                figures.push(if tasks == 1 {
                    median(times)
                } else {
                    times.len() as f64 / began.elapsed().as_secs_f64()
                });
            }
        }
        let [ours, unprepared, prepared] = figures.map(median);
        println!(
            "{what}: {ours:.0}; by hand {unprepared:.0} (ratio {:.2}); prepared {prepared:.0} (ratio {:.2})",
            ours / unprepared,
            ours / prepared
        );
    }
    Ok(())
}

async fn until_waiting(locks: &LockManager, count: u64) -> Result<()> {
    while locks
        .inspect("contended")
        .await?
        .is_none_or(|holder| holder.waiters() < count)
    {
        sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}

/// Two managers share nothing but the server, as two processes do.
async fn next_holder(url: &str, locks: &LockManager) -> Result<()> {
    let (other, mut times) = (LockManager::connect(url).await?, Vec::new());
    for _ in 0..500 {
        let guard = locks.lock("contended").acquire().await?;
        let release = async {
            until_waiting(locks, 1).await?;
            let released = Instant::now();
            guard.release().await?;
            anyhow::Ok(released)
        };
        let (released, acquired) = tokio::join!(release, other.lock("contended").run(async { Instant::now() }));
        times.push((acquired? - released?).as_secs_f64() * 1e3);
    }
    println!(
        "from the start of a release to the body of another manager, p50: {:.2} ms",
        median(times)
    );
    Ok(())
}

async fn waiters(server: &PostgresServer, locks: &LockManager) -> Result<()> {
    let long = Duration::from_secs(3_600);
    let _guard = locks.lock("contended").ttl(long).acquire().await?;
    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..20 {
        let manager = LockManager::connect(server.url()).await?;
        for manager in vec![manager; 5] {
            waiting.spawn(async move { manager.lock("contended").wait(long).acquire().await });
        }
    }
    until_waiting(locks, 100).await?;
    // Only a transaction that writes, or locks a row, gets an id.
    let next_id = || {
        server
            .sql("SELECT pg_snapshot_xmax(pg_current_snapshot())")
            .parse::<u64>()
    };
    let before = next_id()?;
    sleep(Duration::from_secs(10)).await;
    println!("100 waiters in 20 managers, for 10 s: {} writes", next_id()? - before);
    waiting.shutdown().await;
    Ok(())
}

async fn renewals(server: &PostgresServer, locks: &LockManager) -> Result<()> {
    let mut guards = Vec::new();
    for id in 0..1_000 {
        guards.push(
            locks
                .lock(format!("order:{id}"))
                .ttl(Duration::from_secs(30))
                .acquire()
                .await?,
        );
        // Spread over the renewal period, which is the worst case for batches.
        sleep(Duration::from_millis(8)).await;
    }
    let totals = || -> Result<(f64, f64)> {
        let statements = server.sql("SELECT calls FROM pg_stat_user_functions WHERE funcname = 'apply'");
        Ok((
            statements.parse()?,
            server.sql("SELECT pg_current_wal_insert_lsn() - '0/0'").parse()?,
        ))
    };
    server.sql("CHECKPOINT");
    let before = totals()?;
    sleep(CHECKPOINT_PERIOD).await;
    let (after, seconds) = (totals()?, CHECKPOINT_PERIOD.as_secs_f64());
    ensure!(guards.iter().all(|guard| guard.lease().is_held()), "a lease was lost");
    let (statements, log) = (
        (after.0 - before.0) / seconds,
        (after.1 - before.1) / seconds * 86_400.0 / 1e9,
    );
    println!("1,000 leases of 30 s, for {seconds} s: {statements:.1} statements a second; {log:.2} GB of log a day");
    Ok(())
}
