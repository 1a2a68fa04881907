//! The libraries that are compared, behind one trait.

mod distributed_lock;

mod ours;
mod raw;
mod rslock;

use std::future::Future;

use anyhow::Result;

pub(crate) use distributed_lock::DistributedLock;

pub(crate) use ours::{Guards, Ours, PERMITS, manager};
pub(crate) use raw::{Raw, RawMajority};
pub(crate) use rslock::Rslock;

/// The ttl of all locks, which is far longer than any body.
pub(crate) const TTL: std::time::Duration = std::time::Duration::from_secs(10);

/// A connected client of one library.
pub(crate) trait Client: Clone + Send + Sync + 'static {
    /// Acquires and releases a free lock.
    fn cycle(&self, key: u32) -> impl Future<Output = Result<()>> + Send;

    /// Waits for the lock, runs the body, and releases the lock.
    fn enter<B: Future<Output = ()> + Send>(&self, key: u32, body: B) -> impl Future<Output = Result<()>> + Send;
}

/// The key with this number, which is the same for all libraries.
pub(crate) fn name(key: u32) -> String {
    format!("bench:{key}")
}
