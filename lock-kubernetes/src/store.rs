//! `LeaseStore`: the lock operations, each a read and a conditional write of one Lease.

use std::collections::HashMap;
use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use lock_runtime::Fence;
use lock_runtime::store::{LockRecord, LockStore, Ownership, StoreError};
use tokio::task::JoinHandle;

use crate::api::{Api, Dated};
use crate::cleanup::{self, Activity};
use crate::lease::{Expiry, Lease};
use crate::name::lease_name;

/// How often an operation reads and writes a Lease that others keep changing.
const MAX_ATTEMPTS: usize = 16;

/// Keeps each lock in a Lease of one Kubernetes namespace. Pass it to
/// [`LockManagerBuilder::store`](lock_runtime::LockManagerBuilder::store).
///
/// Cheap to clone. After the first acquire, a background task deletes unused Leases until the last
/// clone is dropped.
#[derive(Clone)]
pub struct LeaseStore(Arc<Inner>);

struct Inner {
    api: Api,
    activity: Arc<Activity>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The Leases that this store holds, by name, so that a renewal or a release needs no read.
    held: HashMap<String, HeldLease>,
    cleanup: Option<JoinHandle<()>>,
}

struct HeldLease {
    lease: Lease,
    written: Instant,
    ttl: Duration,
}

impl LeaseStore {
    /// Creates a store for the Leases in the Kubernetes namespace `namespace`, such as
    /// `client.default_namespace()`.
    ///
    /// Sends no request. If the namespace is invalid or missing, or a permission is, each call
    /// fails with [`LockError::Unavailable`](lock_runtime::LockError::Unavailable), which says how
    /// to fix it.
    pub fn new(client: kube::Client, namespace: impl Into<String>) -> Self {
        Self(Arc::new(Inner {
            api: Api::new(client, namespace.into()),
            activity: Arc::default(),
            state: Mutex::default(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start_cleanup(&self) {
        let mut state = self.state();
        // The task has finished if the runtime that it was spawned on was shut down.
        if state.cleanup.as_ref().is_none_or(JoinHandle::is_finished) {
            let task = cleanup::run(self.0.api.clone(), Arc::clone(&self.0.activity));
            state.cleanup = Some(tokio::spawn(task));
        }
        // A lock with `hold_at_least` is never released, so its entry must expire.
        state.held.retain(|_, held| held.written.elapsed() < held.ttl);
    }

    fn remember(&self, name: String, lease: Lease, ttl: Duration) {
        let written = Instant::now();
        self.state().held.insert(name, HeldLease { lease, written, ttl });
    }

    /// Reads the Lease, lets `change` edit it, and writes it if `change` returns true. Starts again
    /// after a conflict. Returns who held the Lease before, and the Lease as it was written.
    async fn update(
        &self,
        name: &str,
        token: &str,
        change: impl Fn(&mut Lease) -> bool,
    ) -> Result<(Ownership, Option<Lease>), StoreError> {
        let cached = self.state().held.get(name).map(|held| held.lease.clone());
        let mut cached = cached.filter(|lease| lease.ownership(token) == Ownership::Held);
        let uid = cached.as_ref().map(|lease| lease.metadata("uid").to_owned());
        for _ in 0..MAX_ATTEMPTS {
            let current = match cached.take() {
                Some(lease) => Some(lease),
                None => self.0.api.get(name).await?.value,
            };
            let Some(mut lease) = current else {
                return Ok((Ownership::Missing, None));
            };
            let ownership = lease.ownership(token);
            // The Lease was deleted and restored from a copy. Someone may have held it in between.
            if ownership == Ownership::Held && uid.as_ref().is_some_and(|uid| uid != lease.metadata("uid")) {
                return Ok((Ownership::Missing, None));
            }
            if !change(&mut lease) {
                return Ok((ownership, None));
            }
            if let Some(written) = self.0.api.put(&lease).await? {
                return Ok((ownership, Some(written)));
            }
        }
        Err(contended())
    }
}

impl LockStore for LeaseStore {
    async fn try_acquire(&self, key: &str, token: &str, ttl: Duration) -> Result<Option<Fence>, StoreError> {
        self.start_cleanup();
        let (api, name) = (&self.0.api, lease_name(key));
        for _ in 0..MAX_ATTEMPTS {
            let Dated { value: found, now } = api.get(&name).await?;
            let is_new = found.is_none();
            let mut lease = found.unwrap_or_else(|| Lease::new(&name, key));
            if !lease.is_free_at(now) && lease.ownership(token) != Ownership::Held {
                if let Expiry::After(_) = lease.expiry() {
                    lease.observe(now);
                    api.put(&lease).await?;
                }
                return Ok(None);
            }
            lease.acquire(token, ttl, now);
            let Some(written) = api.put(&lease).await? else {
                continue;
            };
            if is_new {
                self.0.activity.record_creation();
            }
            let fence = written.fence().ok_or_else(|| {
                StoreError::new("the `resourceVersion` of the Lease is not a number, so it gives no fencing token")
            })?;
            self.remember(name, written, ttl);
            return Ok(Some(fence));
        }
        Err(contended())
    }

    async fn renew(&self, key: &str, token: &str, ttl: Duration) -> Result<Ownership, StoreError> {
        let name = lease_name(key);
        let renew = |lease: &mut Lease| {
            let is_held = lease.ownership(token) == Ownership::Held;
            if is_held {
                lease.renew(ttl);
            }
            is_held
        };
        let (ownership, written) = self.update(&name, token, renew).await?;
        if let Some(written) = written {
            self.remember(name, written, ttl);
        }
        Ok(ownership)
    }

    async fn release(&self, key: &str, token: &str) -> Result<Ownership, StoreError> {
        let name = lease_name(key);
        let (ownership, written) = self.update(&name, token, |lease| lease.release(token)).await?;
        if written.is_some() {
            self.0.activity.record_release();
        }
        let is_own = |held: &HeldLease| held.lease.ownership(token) == Ownership::Held;
        let mut state = self.state();
        if state.held.get(&name).is_some_and(is_own) {
            state.held.remove(&name);
        }
        Ok(ownership)
    }

    async fn inspect(&self, key: &str) -> Result<Option<LockRecord>, StoreError> {
        let Dated { value: found, now } = self.0.api.get(&lease_name(key)).await?;
        Ok(found.filter(|lease| !lease.is_free_at(now)).and_then(|lease| {
            let seconds = match lease.expiry() {
                Expiry::At(expiry) => expiry - now,
                Expiry::After(seconds) => seconds,
            };
            Some(LockRecord::new(lease.holder()?, Duration::from_secs(seconds)))
        }))
    }

    async fn released(&self, key: &str) -> Result<(), StoreError> {
        let (api, name) = (&self.0.api, lease_name(key));
        let mut states = pin!(api.watch(&name).await?);
        let watch = async {
            while let Some(Some(lease)) = states.try_next().await? {
                if lease.is_free_at(lease.last_written()) {
                    break;
                }
            }
            // If the server has ended the watch instead, the waiter checks and starts a new one.
            Ok(())
        };
        // A watch says nothing about a Lease that was deleted before it began.
        let missing = async {
            match api.get(&name).await?.value {
                Some(_) => std::future::pending().await,
                None => Ok(()),
            }
        };
        tokio::select! {
            result = watch => result,
            result = missing => result,
        }
    }
}

impl fmt::Debug for LeaseStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseStore")
            .field("namespace", &self.0.api.namespace)
            .finish_non_exhaustive()
    }
}

impl Drop for State {
    fn drop(&mut self) {
        if let Some(cleanup) = &self.cleanup {
            cleanup.abort();
        }
    }
}

fn contended() -> StoreError {
    StoreError::new(format!(
        "the Lease was changed by someone else during each of {MAX_ATTEMPTS} attempts to update it; too many processes use this lock"
    ))
}
