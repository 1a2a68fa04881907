//! Kubernetes Leases as a [`LockStore`](lock_runtime::store::LockStore).
//!
#![doc = include_str!("../README.md")]
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests may panic")
)]

mod access;
mod api;
mod cleanup;
mod client;
mod lease;
mod name;
mod pool;
mod store;

pub use client::SendRequest;
pub use name::lease_name;
pub use store::LeaseStore;
