//! Locks inside one process (`memory://`), for development and tests. This is the reference for the
//! other backends' behaviour.

#[cfg(feature = "queue")]
pub(super) mod jobs;
mod locks;
mod records;
mod store;
mod unix_time;

use std::collections::HashMap;
use std::ops::Bound;
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};

use self::store::Store;
use crate::backend::{
    AcquireRequest, Acquired, Admin, Backend, BackendFuture, BackendResult, BoxFuture, Capabilities, Claim,
    ForceRelease, HeldLock, Release, Released, Renewals, SubscribeTo, Subscription, renewed_together,
};
use crate::background::clock::Clock;
use crate::sync::Mutex;

/// The backend for `memory://` URLs. It does no I/O, so its futures are always ready.
pub(crate) struct MemoryBackend {
    store: Arc<Store>,
    name: Option<String>,
}

/// The lock tables of `memory://name` URLs. Managers that use the same name share one table.
static NAMED: LazyLock<Mutex<NamedStores>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct NamedStores {
    stores: HashMap<String, NamedStore>,
    /// The largest fencing token of any dropped table. A new table starts above this token, so that
    /// tokens keep increasing when a name is reused.
    fence: u64,
}

#[derive(Default)]
struct NamedStore {
    store: Weak<Store>,
    /// Keeps the table alive after its last manager is dropped, so that its jobs can wait for a
    /// worker for as long as the process lives.
    #[cfg(feature = "queue")]
    kept_for_jobs: Option<Arc<Store>>,
}

impl MemoryBackend {
    /// Creates a backend whose locks no other manager shares.
    pub(crate) fn private() -> Self {
        Self {
            store: Arc::new(Store::after(0)),
            name: None,
        }
    }

    pub(crate) fn named(name: &str) -> Self {
        let mut names = NAMED.lock();
        names.stores.retain(|_, named| named.store.strong_count() > 0);
        let fence = names.fence;
        let entry = names.stores.entry(name.to_owned()).or_default();
        let store = entry.store.upgrade().unwrap_or_else(|| Arc::new(Store::after(fence)));
        entry.store = Arc::downgrade(&store);
        Self {
            store,
            name: Some(name.to_owned()),
        }
    }
}

impl Drop for MemoryBackend {
    fn drop(&mut self) {
        if self.name.is_none() {
            return;
        }
        let mut names = NAMED.lock();
        names.fence = names.fence.max(self.store.locks.last_fence());
        #[cfg(feature = "queue")]
        if let Some(named) = self.name.as_ref().and_then(|name| names.stores.get_mut(name)) {
            named.kept_for_jobs = if self.store.has_jobs() {
                Some(Arc::clone(&self.store))
            } else {
                None
            };
        }
    }
}

fn ready<'a, T: Send + 'a>(value: T) -> BoxFuture<'a, T> {
    Box::pin(std::future::ready(value))
}

// The methods read the time from the calling task's runtime, so that in a test with a paused tokio
// clock, locks expire by that clock.
impl Backend for MemoryBackend {
    #[cfg_attr(not(feature = "queue"), expect(unused_variables, reason = "only jobs need it"))]
    fn capabilities(self: Arc<Self>, namespace: &str) -> Capabilities {
        Capabilities {
            #[cfg(feature = "queue")]
            jobs: Some(Arc::new(jobs::MemoryJobBackend::new(
                Arc::clone(&self.store.locks),
                self.store.jobs(namespace),
                namespace,
            ))),
            #[cfg(feature = "once")]
            results: Some(Arc::clone(&self) as _),
            records: Some(Arc::clone(&self) as _),
            admin: Some(self),
            has_shared_holders: true,
            has_wait_queues: true,
            is_in_process: true,
            ..Capabilities::default()
        }
    }

    fn steps(&self, claim: &Claim) -> Vec<Claim> {
        vec![claim.clone()]
    }

    fn acquire<'a>(
        &'a self,
        claim: &'a Claim,
        request: &'a AcquireRequest,
        _timeout: Duration,
    ) -> BackendFuture<'a, Acquired> {
        let now = Clock::for_caller().now();
        ready(Ok(self.store.locks.acquire(claim, *request, now)))
    }

    fn renew<'a>(&'a self, claims: &'a [(&'a Claim, Duration)], _timeout: Duration) -> Renewals<'a> {
        let now = Clock::for_caller().now();
        let renewed = claims
            .iter()
            .map(|(claim, ttl)| Ok(self.store.locks.renew(claim, *ttl, now)));
        renewed_together(ready(renewed.collect()))
    }

    fn release<'a>(&'a self, claim: &'a Claim, release: Release, _ttl: Duration) -> BackendFuture<'a, Released> {
        ready(Ok(self.store.locks.release(claim, release, Clock::for_caller().now())))
    }

    fn subscribe(&self, to: SubscribeTo<'_>) -> Box<dyn Subscription> {
        Box::new(match to {
            SubscribeTo::Grant(claim) => self.store.locks.subscribe(&claim.value.token.to_string()),
            SubscribeTo::Release(name) => self.store.locks.subscribe(name),
            #[cfg(feature = "queue")]
            SubscribeTo::Jobs(channel) => self.store.locks.subscribe(channel),
        })
    }
}

impl Admin for MemoryBackend {
    fn inspect<'a>(&'a self, name: &'a str, _timeout: Duration) -> BackendFuture<'a, Option<HeldLock>> {
        ready(Ok(self.store.locks.inspect(name, Clock::for_caller().now())))
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, BackendResult<Vec<HeldLock>>> {
        let store = Arc::clone(&self.store);
        let prefix = prefix.to_owned();
        let mut after = Bound::Included(prefix.clone());
        Box::pin(stream::iter(std::iter::from_fn(move || {
            let now = Clock::for_caller().now();
            let (page, end) = store.locks.list(&prefix, after.as_ref().map(String::as_str), now)?;
            after = Bound::Excluded(end);
            Some(Ok(page))
        })))
    }

    fn force_release<'a>(&'a self, request: ForceRelease<'a>, _timeout: Duration) -> BackendFuture<'a, bool> {
        let ForceRelease { name, by, only } = request;
        ready(Ok(self.store.locks.force_release(
            name,
            by,
            only,
            Clock::for_caller().now(),
        )))
    }

    fn released_by<'a>(&'a self, claim: &'a Claim) -> BoxFuture<'a, Option<String>> {
        ready(self.store.locks.released_by(claim.value.token))
    }
}

#[cfg(feature = "once")]
impl crate::backend::ResultBackend for MemoryBackend {
    fn forget<'a>(&'a self, name: &'a str, _timeout: Duration) -> BackendFuture<'a, bool> {
        ready(Ok(self.store.locks.forget(name, Clock::for_caller().now())))
    }

    fn store<'a>(&'a self, request: crate::backend::StoreResult<'a>, _timeout: Duration) -> BackendFuture<'a, bool> {
        let claim = request.claim;
        let result = request.result;
        let now = Clock::for_caller().now();
        let is_first = self
            .store
            .locks
            .store_result(claim.name(), &result.record, result.ttl, now);
        if let Some(after) = request.release {
            self.store.locks.release(claim, Release::new(after), now);
        }
        ready(Ok(is_first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recreated_named_table_continues_fences() {
        let named = || MemoryBackend::named("fences");
        let ahead = named().store.locks.last_fence() + 1;
        drop(MemoryBackend {
            store: Arc::new(Store::after(ahead)),
            name: Some("fences".to_owned()),
        });
        assert!(named().store.locks.last_fence() >= ahead);
    }
}
