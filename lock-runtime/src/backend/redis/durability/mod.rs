//! [`Durability`]: refuses a Redis whose settings would lose locks, jobs or cached results.
//!
//! Each check is repeated until it has passed once. So a mended server needs no restart of the
//! manager, and a promoted replica, which has no replica of its own yet, is not refused.

#[cfg(feature = "once")]
mod persistence;

use std::sync::atomic::{AtomicBool, Ordering};

use super::client::endpoint::Endpoint;
use super::client::server_info::ServerInfo;
use crate::backend::net::settings::BackendSettings;
use crate::backend::{BackendError, BackendResult};

/// Shared by all nodes of a cluster.
pub(super) struct Durability {
    has_passed_eviction: AtomicBool,
    has_passed_persistence: AtomicBool,
    /// True if a master had neither AOF nor a replica when its first connection was opened.
    has_seen_volatile: AtomicBool,
}

impl Durability {
    pub(super) fn new(settings: &BackendSettings) -> Self {
        let is_exempt = !settings.checks_durability();
        Self {
            has_passed_eviction: AtomicBool::new(is_exempt),
            has_passed_persistence: AtomicBool::new(is_exempt),
            has_seen_volatile: AtomicBool::new(false),
        }
    }

    /// Checks a server on its first connection. A volatile one may hold locks, because most are
    /// over before a server has restarted.
    pub(super) fn check_server(&self, endpoint: &Endpoint, info: &ServerInfo) -> BackendResult<()> {
        if !self.has_passed_eviction.load(Ordering::Relaxed) {
            check_eviction(endpoint, info)?;
        }
        if is_volatile_master(info) {
            self.has_seen_volatile.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(super) fn has_passed_persistence(&self) -> bool {
        self.has_passed_persistence.load(Ordering::Relaxed)
    }

    /// Records that all reachable masters have passed [`check_server`](Self::check_server).
    pub(super) fn record_masters_checked(&self) {
        self.has_passed_eviction.store(true, Ordering::Relaxed);
        if !self.has_seen_volatile.load(Ordering::Relaxed) {
            self.has_passed_persistence.store(true, Ordering::Relaxed);
        }
    }
}

fn check_eviction(endpoint: &Endpoint, info: &ServerInfo) -> BackendResult<()> {
    let server = endpoint.address();
    match info.get("maxmemory_policy") {
        Some("noeviction") => {}
        // Without `maxmemory`, nothing is evicted. Nor does a replica evict.
        Some(_) if info.get("maxmemory") == Some("0") || info.get("role") == Some("slave") => {}
        Some(policy) => {
            return Err(BackendError::not_durable(format!(
                "Redis at {server} evicts locks when it is full (`{policy}`); run `{} CONFIG SET maxmemory-policy \
                 noeviction` and save that setting",
                endpoint.redis_cli()
            )));
        }
        None => tracing::info!(
            server,
            "the server does not report its maxmemory-policy; make sure that the policy is `noeviction`"
        ),
    }
    Ok(())
}

fn is_volatile_master(info: &ServerInfo) -> bool {
    info.get("role") == Some("master")
        && info.get("aof_enabled") == Some("0")
        && info.get("connected_slaves") == Some("0")
}
