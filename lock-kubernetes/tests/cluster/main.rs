//! `LeaseStore` on a real kube-apiserver. `cargo xtask kubernetes` runs these tests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails"
)]

#[path = "../../../examples/src/bin/quickstart/conflict.rs"]
mod conflict;
mod expiry;
mod faults;
mod leases;
#[path = "../../../examples/src/bin/quickstart/lost.rs"]
mod lost;
mod permissions;
mod scheduler;
#[path = "../../../examples/src/bin/quickstart/stale.rs"]
mod stale;
mod support;

use lock_examples::Replica;
use lock_runtime::store::conformance;

use crate::support::Namespace;

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn check(holds: bool, what: &str) -> Result<(), Failure> {
    holds
        .then_some(())
        .ok_or_else(|| format!("expected that {what}").into())
}

#[tokio::test(flavor = "multi_thread")]
async fn it_conforms() {
    let namespace = Namespace::new();
    conformance::check(async || namespace.store().await).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_quickstart_runs_unchanged() -> Result<(), Failure> {
    let namespace = Namespace::new();
    let replica = async |name| {
        let locks = support::manager(namespace.store().await, name);
        // The first request opens a connection, which can take longer than the quickstart's bodies.
        locks.inspect("order:42").await.unwrap();
        Replica { name, locks }
    };
    let replicas = [
        replica("replica-1").await,
        replica("replica-2").await,
        replica("replica-3").await,
    ];
    conflict::fail(&replicas).await?;
    conflict::retry(&replicas).await?;
    conflict::skip(&replicas).await?;
    lost::compensated(&replicas).await?;
    stale::refused(&replicas).await
}
