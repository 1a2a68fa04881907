//! `LeaseStore` on a real kube-apiserver. `cargo xtask kubernetes` runs these tests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails"
)]

mod expiry;
mod faults;
mod formats;
mod leases;
mod permissions;
mod scheduler;
mod support;

use lock_runtime::store::conformance;

use crate::support::Namespace;

#[tokio::test(flavor = "multi_thread")]
async fn lease_store_passes_conformance_suite() {
    let namespace = Namespace::new();
    conformance::check(async || namespace.store().await).await.unwrap();
}
