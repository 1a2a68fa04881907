//! etcd as a [`LockStore`](lock_runtime::store::LockStore).
//!
#![doc = include_str!("../README.md")]
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests may panic")
)]

mod check;
mod error;
mod members;
mod store;

/// The etcd client library, re-exported for [`ConnectOptions`](etcd_client::ConnectOptions).
pub use etcd_client;
pub use store::EtcdStore;
