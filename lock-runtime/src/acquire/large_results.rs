//! Fetches a large cached result once for all calls of this process that want it. All requests
//! share one connection, so a copy for each call would delay the calls for other keys.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use super::Acquirer;
use super::request::Request;
use crate::backend::{AcquireRequest, Acquired, BackendError, BackendResult};
use crate::background::clock::BootInstant;
use crate::background::runtime::Deadline;
use crate::mutex::Mutex;

/// Locked by the one request for a key that accepts a result of any size. Holds the last result
/// that such a request got, and when it was sent.
type Fetch = tokio::sync::Mutex<Option<(BootInstant, Arc<str>)>>;

#[derive(Default)]
pub(super) struct LargeResults(Mutex<HashMap<String, Weak<Fetch>>>);

impl LargeResults {
    fn fetch(&self, name: &str) -> Arc<Fetch> {
        let mut by_name = self.0.lock();
        if by_name.len() == by_name.capacity() {
            by_name.retain(|_, fetch| fetch.strong_count() > 0);
            let len = by_name.len();
            by_name.shrink_to(len * 2);
            by_name.reserve(len);
        }
        let fetch = by_name.get(name).and_then(Weak::upgrade).unwrap_or_default();
        by_name.insert(name.to_owned(), Arc::downgrade(&fetch));
        fetch
    }
}

impl Acquirer {
    /// Sends the request of a call with `once`. Never returns `Cached(None)`.
    pub(super) async fn acquire_or_share_result(&self, request: &Request) -> BackendResult<Acquired> {
        let (backend, claim, clock) = (&self.context().backend, &request.claim, self.clock());
        let (fetch, deadline) = (
            self.large_results.fetch(claim.name()),
            Deadline::after(self.background(), request.timeout),
        );
        let began = clock.now().minus(request.acquire.waited);
        let mut last = match fetch.try_lock() {
            Ok(last) => last,
            Err(_) => match backend.acquire(claim, &request.acquire, request.timeout).await? {
                Acquired::Cached(None) => deadline.limit(fetch.lock()).await.map_err(|_| too_slow())?,
                reply => return Ok(reply),
            },
        };
        // A result that was requested before this call began may have been forgotten since.
        if let Some((_, record)) = last.as_ref().filter(|(sent, _)| *sent >= began) {
            return Ok(Acquired::Cached(Some(Arc::clone(record))));
        }
        let any_size = AcquireRequest {
            max_result_len: Some(usize::MAX),
            ..request.acquire
        };
        let sent = clock.now();
        let reply = backend.acquire(claim, &any_size, deadline.left()).await?;
        if let Acquired::Cached(Some(record)) = &reply {
            *last = Some((sent, Arc::clone(record)));
        }
        Ok(reply)
    }
}

fn too_slow() -> BackendError {
    BackendError::transient("the cached result did not arrive in time; it is too large for this network")
}
