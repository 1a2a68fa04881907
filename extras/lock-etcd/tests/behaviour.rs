//! The library's own tests of `once`, schedules and `holders`, on etcd.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

#[path = "../../../tests/behaviour/holders.rs"]
mod holders;
#[path = "../../../tests/behaviour/once.rs"]
mod once;
#[path = "../../../tests/behaviour/periodic.rs"]
mod periodic;
#[allow(dead_code, reason = "it serves the whole suite")]
#[path = "../../../tests/behaviour/support.rs"]
mod support;
#[path = "../../../tests/behaviour/values.rs"]
mod values;

use lock_etcd::EtcdStore;
use lock_tests::Fixture;
use lock_tests::etcd::EtcdCluster;

async fn each_backend_or_store(test: impl AsyncFn(Fixture)) {
    let cluster = EtcdCluster::start(1, &[]);
    let connect = async || EtcdStore::connect(cluster.endpoints(), None).await.unwrap();
    test(Fixture::on_store("etcd", connect).await).await;
}
