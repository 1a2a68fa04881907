//! Stores and managers for a cluster.

use std::time::Duration;

use lock_etcd::EtcdStore;
use lock_runtime::LockManager;
use lock_tests::Proxy;
pub(crate) use lock_tests::TIMEOUT;
use lock_tests::etcd::{EtcdCluster, url};

pub(crate) const LONG: Duration = Duration::from_secs(600);

pub(crate) async fn store(cluster: &EtcdCluster) -> EtcdStore {
    EtcdStore::connect(cluster.endpoints(), None).await.unwrap()
}

pub(crate) async fn store_behind(proxies: &[Proxy]) -> EtcdStore {
    let endpoints = proxies.iter().map(|proxy| url(proxy.port()));
    EtcdStore::connect(endpoints, None).await.unwrap()
}

pub(crate) fn manager(store: EtcdStore) -> LockManager {
    LockManager::builder()
        .store(store)
        .owner("web-1")
        .connect_lazy()
        .unwrap()
}

pub(crate) fn proxies(cluster: &EtcdCluster) -> Vec<Proxy> {
    cluster.ports().into_iter().map(Proxy::to_port).collect()
}

/// Returns how many entries Raft has committed.
pub(crate) fn writes(cluster: &EtcdCluster) -> f64 {
    cluster.metric(0, "etcd_server_proposals_committed_total").unwrap()
}

#[track_caller]
pub(crate) fn assert_says(error: &impl ToString, text: &str) {
    assert!(error.to_string().contains(text), "{}", error.to_string());
}
