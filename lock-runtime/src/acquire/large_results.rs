//! Fetches a large cached result once for all calls of this process that want it. All requests
//! share one connection, so a copy for each call would delay the calls for other keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::{AcquireRequest, Acquired, Away, BackendError, BackendResult, Claim};
use crate::background::clock::BootInstant;
use crate::background::runtime::Deadline;
use crate::lease::active_leases::ActiveLeases;
use crate::sync::Mutex;

#[derive(Default)]
pub(super) struct LargeResults {
    /// The keys with requests in flight.
    pub(super) by_name: Mutex<BTreeMap<String, InFlight>>,
}

/// The requests in flight for one key.
#[derive(Default)]
pub(super) struct InFlight {
    fetch: Arc<Fetch>,
    requests: usize,
}

/// The last large result of a key. A request locks this mutex while it fetches the result, so that
/// only one fetch runs at a time.
type Fetch = tokio::sync::Mutex<Option<Fetched>>;

struct Fetched {
    /// When the request for the result was sent.
    sent: BootInstant,
    record: Arc<str>,
}

/// One request's counted reference to the [`Fetch`] of its key.
struct Share<'a> {
    results: &'a LargeResults,
    name: &'a str,
    fetch: Arc<Fetch>,
}

impl LargeResults {
    fn share<'a>(&'a self, name: &'a str) -> Share<'a> {
        let mut by_name = self.by_name.lock();
        let in_flight = by_name.entry(name.to_owned()).or_default();
        in_flight.requests += 1;
        Share {
            results: self,
            name,
            fetch: Arc::clone(&in_flight.fetch),
        }
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        let mut by_name = self.results.by_name.lock();
        match by_name.get_mut(self.name) {
            Some(in_flight) if in_flight.requests > 1 => in_flight.requests -= 1,
            _ => drop(by_name.remove(self.name)),
        }
    }
}

impl LargeResults {
    /// Sends the request of a call with `once`, and fetches the cached result whatever its size.
    /// Never returns `Cached(None)`.
    pub(super) async fn acquire(
        &self,
        leases: &ActiveLeases,
        claim: &Claim,
        request: &AcquireRequest,
        timeout: Duration,
    ) -> BackendResult<Acquired> {
        let backend = &leases.context.backend;
        let clock = leases.background.clock;
        let Share { fetch, .. } = &self.share(claim.name());
        let deadline = Deadline::after(&leases.background, timeout);
        let began = clock.now().minus(request.waited);
        let mut last = match fetch.try_lock() {
            Ok(last) => last,
            Err(_) => match backend.acquire(claim, request, timeout).await? {
                Acquired::Cached(None) => deadline.limit(fetch.lock()).await.map_err(|_| too_slow())?,
                reply => return Ok(reply),
            },
        };
        // Reuse a result only if it was requested after this call began. `forget` may have deleted
        // an older one.
        if let Some(fetched) = &*last
            && fetched.sent >= began
        {
            return Ok(Acquired::Cached(Some(Arc::clone(&fetched.record))));
        }
        let any_size = AcquireRequest {
            max_result_len: Some(usize::MAX),
            ..*request
        };
        let sent = clock.now();
        let reply = backend.acquire(claim, &any_size, deadline.left()).await?;
        if let Acquired::Cached(Some(record)) = &reply {
            *last = Some(Fetched {
                sent,
                record: Arc::clone(record),
            });
        }
        Ok(reply)
    }
}

fn too_slow() -> BackendError {
    BackendError::transient(
        Away::No,
        "timed out fetching the large result that `once` cached; return a smaller result, or check the network",
    )
}
