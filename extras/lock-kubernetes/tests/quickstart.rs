//! Runs the quickstart example on Kubernetes.

#[path = "../../../examples/src/bin/quickstart/conflict.rs"]
mod conflict;
#[path = "../../../examples/src/bin/quickstart/lost.rs"]
mod lost;
#[path = "../../../examples/src/bin/quickstart/stale.rs"]
mod stale;

use kube::config::Kubeconfig;
use lock_examples::Replica;
use lock_kubernetes::LeaseStore;
use lock_runtime::LockManager;
use lock_tests::kubernetes::ApiServer;

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn check(holds: bool, what: &str) -> Result<(), Failure> {
    holds
        .then_some(())
        .ok_or_else(|| format!("expected that {what}").into())
}

#[tokio::test(flavor = "multi_thread")]
async fn quickstart_runs_on_kubernetes() -> Result<(), Failure> {
    let server = ApiServer::start();
    let replica = async |name| -> Result<_, Failure> {
        let config = Kubeconfig::read_from(server.admin_config("default"))?;
        let config = kube::Config::from_custom_kubeconfig(config, &Default::default()).await?;
        let store = LeaseStore::new(config.try_into()?, kube::Client::send, "default");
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
