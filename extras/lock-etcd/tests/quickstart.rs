//! Runs the quickstart example on etcd.

#[path = "../../../examples/src/bin/quickstart/conflict.rs"]
mod conflict;
#[path = "../../../examples/src/bin/quickstart/lost.rs"]
mod lost;
#[path = "../../../examples/src/bin/quickstart/stale.rs"]
mod stale;

use lock_etcd::EtcdStore;
use lock_examples::Replica;
use lock_runtime::LockManager;
use lock_tests::etcd::EtcdCluster;

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn check(holds: bool, what: &str) -> Result<(), Failure> {
    holds
        .then_some(())
        .ok_or_else(|| format!("expected that {what}").into())
}

#[tokio::test(flavor = "multi_thread")]
async fn quickstart_runs_on_etcd() -> Result<(), Failure> {
    let cluster = EtcdCluster::start(3, &[]);
    let replica = async |name| -> Result<_, Failure> {
        let store = EtcdStore::connect(cluster.endpoints(), None).await?;
        let locks = LockManager::builder().store(store).owner(name).connect().await?;
        // Warm up the connections, because the example uses short ttls.
        locks.lock(name).acquire().await?.release().await?;
        Ok(Replica { name, locks })
    };
    let replicas = [
        replica("replica-1").await?,
        replica("replica-2").await?,
        replica("replica-3").await?,
    ];
    conflict::fail(&replicas).await?;
    conflict::retry(&replicas).await?;
    conflict::skip(&replicas).await?;
    lost::compensated(&replicas).await?;
    stale::refused(&replicas).await
}
