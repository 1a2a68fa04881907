//! Locks on several servers (Redlock, Sentinel, Cluster, replicas), and the checks that run when a
//! manager connects.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod checks;
mod cluster;
mod cluster_failover;
mod cluster_migration;
mod collector;
mod harness;
mod high_latency;
mod holders;
mod jobs;
mod lock_modes;
mod lost_during_acquire;
mod one_address;
mod one_node_down;
mod permissions;
mod proxies;
mod recheck;
mod redlock;
mod redlock_cleanup;
mod redlock_fan_out;
mod redlock_fences;
mod redlock_holding;
mod redlock_members;
mod redlock_restart;
mod replicas;
mod rewriting_proxy;
mod secrets;
mod sentinel;
mod sentinel_failover;
mod sentinel_stale;
mod slow;
mod support;
mod tls;
