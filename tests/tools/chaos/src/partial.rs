//! Breaks one part of the servers at a time: `cargo xtask chaos partial`. No lease on the other
//! parts may be lost, and of two replicas that start the same job, one must run it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use fastrand::Rng;
use futures_util::future::try_join_all;
use lock_runtime::{LockError, LockGuard, LockManager, distributed_lock};
use lock_tests::sentinel_group::{SentinelGroup, SentinelSetup};
use lock_tests::{Proxy, Remote, Topology};
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, NoTls};

use crate::flags::{Distances, Length};
use crate::servers::{Fault, links};

const TTL: Duration = Duration::from_secs(4);
const LEASES: usize = 90;
const LINK_FAULTS: [Fault; 4] = [Fault::Cut, Fault::Freeze, Fault::HoldBack, Fault::LoseReplies];
/// The prefix of the keys whose rows an open transaction blocks on PostgreSQL.
const BLOCKED: &str = "0:";

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Servers {
    /// The link to one of three masters fails, in one direction or in both
    Cluster,
    /// The link to one of three Redlock servers fails
    Redlock,
    /// The link to one of three sentinels fails
    Sentinel,
    /// An open transaction deletes the rows of a third of the keys
    Postgres,
}

/// A run with partial faults.
#[derive(Args)]
pub(crate) struct Plan {
    #[command(flatten)]
    length: Length,
    /// Where the locks are
    #[arg(long)]
    topology: Servers,
    #[command(flatten)]
    distances: Distances,
}

#[distributed_lock(key = key, ttl = "4s", on_conflict = "skip", manager = locks)]
async fn job(locks: &LockManager, key: &str) -> Result<Option<()>, LockError> {
    Ok(Some(()))
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(plan: &Plan) -> Result<()> {
    let farthest = *plan.distances.rtt.end();
    let remote = match plan.topology {
        Servers::Cluster => Remote::start(Topology::Cluster, farthest),
        Servers::Redlock => Remote::start(Topology::Redlock, farthest),
        Servers::Postgres => Remote::start(Topology::Postgres, farthest),
        Servers::Sentinel => {
            let setup = SentinelSetup {
                sentinels: Some(3),
                ..SentinelSetup::default()
            };
            Remote::Sentinel(SentinelGroup::start_with(setup).behind_proxies())
        }
    };
    let replicas = [
        LockManager::connect(remote.url()).await?,
        LockManager::connect(remote.url()).await?,
    ];
    let (began, mut random, mut counts) = (Instant::now(), Rng::new(), BTreeMap::<&str, usize>::new());
    for round in (0..).take_while(|_| began.elapsed() < plan.length.get()) {
        let (part, fault) = (random.usize(..3), LINK_FAULTS[round % LINK_FAULTS.len()]);
        plan.distances.draw(remote.proxies(), &mut random);
        let key = |number: usize| format!("{}:{round}:{number}", number % 3);
        let is_healthy = |key: &str| match &remote {
            Remote::Cluster(group) => group.node_of(&format!("lock:{key}")) != part,
            Remote::Postgres(..) => !key.starts_with(BLOCKED),
            _ => true,
        };
        // Querying the cluster blocks, so do that before any lease is held.
        let healthy: Vec<bool> = (0..2 * LEASES).map(|number| is_healthy(&key(number))).collect();
        let acquire = |number: usize| replicas[number % 2].lock(key(number)).ttl(TTL).acquire();
        let guards = try_join_all((0..LEASES).map(acquire)).await?;
        // A Redlock lease is granted before its last vote has arrived.
        sleep(Duration::from_millis(200) + farthest * 2).await;
        let operator = match &remote {
            Remote::Postgres(..) => Some(delete_rows(&remote.url()).await?),
            _ => {
                links::begin(&remote.proxies()[part], fault, &mut random);
                if plan.topology == Servers::Sentinel {
                    // Clients ask the sentinels only when they connect.
                    remote.proxies()[3..].iter().for_each(Proxy::cut);
                }
                None
            }
        };
        let (kept, affected): (Vec<_>, Vec<_>) = guards.into_iter().zip(&healthy).partition(|(_, healthy)| **healthy);
        let acquires_again = |(guard, _): (LockGuard, _)| {
            let request = replicas[0].lock(guard.lease().key()).wait(TTL);
            async move {
                // The lease is not lost if the fault affects only existing connections.
                let is_lost = timeout(2 * TTL, guard.lease().lost()).await.is_ok();
                drop(guard);
                drop(request.acquire().await);
                is_lost
            }
        };
        let affected = futures_util::future::join_all(affected.into_iter().map(acquires_again));
        let jobs = async {
            let keys = (LEASES..2 * LEASES).filter(|number| healthy[*number]).take(30).map(key);
            let mut outcomes = Vec::new();
            for key in keys {
                let pause = sleep(TTL / 20);
                let (one, other, ()) = tokio::join!(job(&replicas[0], &key), job(&replicas[1], &key), pause);
                outcomes.push(match (one, other) {
                    (Ok(None), Ok(None)) => "jobs that both replicas skipped (must be 0)",
                    (Ok(_), Ok(_)) => "jobs that ran",
                    _ => "jobs with an error (must be 0)",
                });
            }
            outcomes
        };
        let (affected, jobs) = tokio::join!(affected, jobs);
        let lost = kept.iter().filter(|(guard, _)| !guard.lease().is_held()).count();
        let found = [
            ("faults", 1),
            ("leases on healthy parts", kept.len()),
            ("leases lost on healthy parts (must be 0)", lost),
            (
                "leases lost on the broken part",
                affected.iter().filter(|is_lost| **is_lost).count(),
            ),
            ("jobs that both replicas skipped (must be 0)", 0),
            ("jobs with an error (must be 0)", 0),
        ];
        for (name, count) in found.into_iter().chain(jobs.into_iter().map(|name| (name, 1))) {
            *counts.entry(name).or_default() += count;
        }
        match operator {
            Some(operator) => operator.batch_execute("ROLLBACK").await?,
            None => links::end(&remote.proxies()[part], fault),
        }
        drop(kept);
        // Give the clients time to reconnect before the next part breaks.
        sleep(TTL).await;
    }
    for (name, count) in &counts {
        println!("{name:<48}{count}");
    }
    let is_harmed = counts
        .iter()
        .any(|(name, count)| name.ends_with("(must be 0)") && *count > 0);
    ensure!(!is_harmed, "a healthy part was harmed");
    ensure!(
        counts.contains_key("jobs that ran"),
        "too little has happened; run it for longer"
    );
    Ok(())
}

/// Deletes the [`BLOCKED`] rows in a transaction, and returns the session without committing.
async fn delete_rows(url: &str) -> Result<Client> {
    let (operator, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    let delete = format!("BEGIN; DELETE FROM distributed_lock.holder WHERE name LIKE 'lock:{BLOCKED}%'");
    operator.batch_execute(&delete).await?;
    Ok(operator)
}
