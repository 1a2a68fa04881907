//! The roles for stores other than the built-in backends.

use lock_tests::etcd::{self, EtcdCluster};
use lock_tests::kubernetes::ApiServer;
use lock_tests::mysql::MySqlServer;

/// Runs a Kubernetes API server until the standard input ends, or the process is killed.
pub(crate) fn serve_kubernetes() {
    let server = ApiServer::start();
    println!("The API server runs until you press Enter. In another terminal:\n");
    println!("  export KUBECONFIG={}", server.admin_config("default").display());
    println!(
        "  export PATH=\"{}:$PATH\"",
        lock_tests::kubernetes::programs().display()
    );
    std::io::stdin().read_line(&mut String::new()).unwrap();
}

/// Runs an etcd cluster of three until the standard input ends, or the process is killed.
pub(crate) fn serve_etcd() {
    let cluster = EtcdCluster::start(3, &[]);
    println!("The cluster runs until you press Enter. In another terminal:\n");
    println!("  export ETCDCTL_ENDPOINTS={}", cluster.endpoints().join(","));
    println!("  export PATH=\"{}:$PATH\"", etcd::programs().display());
    std::io::stdin().read_line(&mut String::new()).unwrap();
}

/// Runs a MySQL server until the standard input ends, or the process is killed.
pub(crate) fn serve_mysql() {
    let server = MySqlServer::start();
    println!("The server runs until you press Enter. Its URL is {}", server.url());
    std::io::stdin().read_line(&mut String::new()).unwrap();
}

#[cfg(feature = "sqlite")]
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn contend_on_sqlite(database: &str, log: &str) {
    // A paused process may keep the database locked for a while.
    let open = |_| lock_tests::sqlite_store::SqliteStore::open(database).ok();
    let store = (0..10).find_map(open).unwrap();
    let locks = lock_runtime::LockManager::builder().store(store).connect().await;
    lock_tests::contest::contend(locks.unwrap(), log.as_ref()).await;
}
