//! The scenario `store-etcd` compares `lock-etcd` with etcd's own Lock service. It times a call and
//! a takeover on a three-node cluster, at a round-trip time of 20 ms.

use std::time::{Duration, Instant};

use anyhow::Result;
use lock_etcd::EtcdStore;
use lock_etcd::etcd_client::{Client, LockOptions};
use lock_runtime::LockManager;
use lock_tests::Proxy;
use lock_tests::etcd::{EtcdCluster, url};
use tokio::time::sleep;

const RTT: Duration = Duration::from_millis(20);
const ROUNDS: usize = 41;

#[tokio::main]
async fn main() -> Result<()> {
    let cluster = EtcdCluster::start(3, &[]);
    let proxy = Proxy::with_rtt(cluster.ports()[cluster.leader()], RTT);
    let endpoints = [url(proxy.port())];
    let manager = async || {
        let store = EtcdStore::connect(&endpoints, None).await?;
        anyhow::Ok(LockManager::builder().store(store).connect().await?)
    };
    let (holder, waiter) = (manager().await?, manager().await?);
    let client = Client::connect(&endpoints, None).await?;
    // The Lock service treats callers with the same etcd lease as one holder, so each gets its own.
    let lock = async |name: &str| {
        let mut client = client.clone();
        let lease = client.lease_grant(30, None).await?.id();
        let locked = client.lock(name, Some(LockOptions::new().with_lease(lease))).await?;
        anyhow::Ok(locked.key().to_vec())
    };
    let unlock = async |key| {
        client.clone().unlock(key).await?;
        anyhow::Ok(())
    };
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let round_trip = time(async { Ok(client.clone().get("nothing", None).await?) }).await?;
        let our_call = time(async { Ok(holder.lock("free").run(async {}).await?) }).await?;
        let their_call = time(async { unlock(lock("free").await?).await }).await?;

        let guard = holder.lock("held").acquire().await?;
        let acquire = async { Ok(waiter.lock("held").acquire().await?) };
        let (our_takeover, guard) = takeover(async { Ok(guard.release().await?) }, acquire).await?;
        guard.release().await?;
        let key = lock("held").await?;
        let (their_takeover, key) = takeover(unlock(key), lock("held")).await?;
        unlock(key).await?;
        rounds.push([round_trip, our_call, their_call, our_takeover, their_takeover]);
    }
    let median = |figure: &dyn Fn(&[f64; 5]) -> f64| {
        let mut values: Vec<_> = rounds.iter().map(figure).collect();
        values.sort_by(f64::total_cmp);
        values[ROUNDS / 2]
    };
    for (what, ours) in [("an uncontended call", 1), ("from a release to the next holder", 3)] {
        println!(
            "store-etcd, {what}: lock-etcd {:.1} ms ({:.1} round trips), Lock service {:.1} ms ({:.1}), ratio {:.2}",
            median(&|round| round[ours]),
            median(&|round| round[ours] / round[0]),
            median(&|round| round[ours + 1]),
            median(&|round| round[ours + 1] / round[0]),
            median(&|round| round[ours] / round[ours + 1]),
        );
    }
    Ok(())
}

/// Returns the milliseconds that `work` takes.
async fn time<T>(work: impl Future<Output = Result<T>>) -> Result<f64> {
    let began = Instant::now();
    work.await?;
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

/// Lets `acquire` wait for a while. Returns the milliseconds from the start of `release` to the end
/// of `acquire`, and its output.
async fn takeover<T>(
    release: impl Future<Output = Result<()>>,
    acquire: impl Future<Output = Result<T>>,
) -> Result<(f64, T)> {
    let release = async {
        sleep(RTT * 20 + RTT.mul_f64(10.0 * fastrand::f64())).await;
        let began = Instant::now();
        release.await.map(|()| began)
    };
    let acquire = async { acquire.await.map(|held| (Instant::now(), held)) };
    let (released, (acquired, held)) = tokio::try_join!(release, acquire)?;
    Ok(((acquired - released).as_secs_f64() * 1e3, held))
}
