//! A controller in which only the leader reconciles. Start two, and stop the leader to see a failover.
//!
//! It uses `KUBECONFIG`, or its service account in a pod. `role.yaml` has the permissions it needs.

use std::error::Error;
use std::time::Duration;

use lock_kubernetes::LeaseStore;
use lock_runtime::{Lease, LockManager};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Log warnings, which explain why a replica cannot become the leader.
    let logs = tracing_subscriber::fmt().with_writer(std::io::stderr);
    logs.with_max_level(tracing_subscriber::filter::LevelFilter::WARN)
        .init();
    let mut terminate = signal(SignalKind::terminate())?;

    let client = kube::Client::try_default().await?;
    let store = LeaseStore::new(client.clone(), kube::Client::send, client.default_namespace());
    // With the empty namespace, the key is the name of the Lease.
    let locks = LockManager::builder().store(store).namespace("").connect().await?;
    let leadership = locks
        .election("my-controller")
        .ttl(Duration::from_secs(15))
        .campaign()?;

    let control = async {
        loop {
            println!("standing by");
            let lease = loop {
                match leadership.lease() {
                    Some(lease) => break lease,
                    None => leadership.changed().await,
                };
            };
            println!("leading with fencing token {}", lease.fence());
            tokio::select! {
                biased;
                reason = lease.lost() => println!("no longer leading: {reason}"),
                () = reconcile(&lease) => {}
            }
        }
    };
    tokio::select! {
        () = control => {}
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    // The work has stopped, so the next replica may take over without waiting for the ttl.
    leadership.resign().await;
    println!("resigned");
    Ok(())
}

/// A placeholder for your `kube::runtime::Controller`.
async fn reconcile(lease: &Lease) {
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        println!("reconciling with fencing token {}", lease.fence());
    }
}
