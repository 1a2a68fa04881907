//! Removes dead connections from the pool of a `kube::Client`.
//!
//! If the network silently drops connections, they stay in the pool, and each retry hangs on the
//! next one. With enough of them, a lease would expire before a renewal reaches the server. The
//! client cannot be told to empty its pool, but it closes the connection of a cancelled request. So
//! this module sends probes until one gets a response, and cancels the others.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::{Request, Uri};
use kube::client::Body;
use tokio::time::{Instant, sleep, timeout};

/// A request is stalled after this long, or after twice the last latency if that is longer.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of probes in each round. A busy server answers the first probe, because `/livez` is
/// exempt from its request queues. The total is small, because each probe can cost a hung server a
/// TLS handshake.
const ROUNDS: [usize; 5] = [1, 2, 4, 8, 16];
const ROUND_TIMEOUT: Duration = Duration::from_millis(400);

#[derive(Clone)]
pub(crate) struct Pool {
    client: kube::Client,
    /// The latency of the last response. It is `None` after probing or a failed request, and then
    /// no probes are sent. Otherwise they would flood a server that is down or restarting.
    latency: Arc<Mutex<Option<Duration>>>,
}

impl Pool {
    pub(crate) fn new(client: kube::Client) -> Self {
        Self {
            client,
            latency: Arc::default(),
        }
    }

    fn latency(&self) -> MutexGuard<'_, Option<Duration>> {
        self.latency.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends `request`. If it stalls, removes dead connections so that a retry gets through.
    pub(crate) async fn send(&self, request: Request<Body>) -> kube::Result<http::Response<Body>> {
        let sent = Instant::now();
        let response = tokio::select! {
            biased;
            response = self.client.send(request) => response,
            never = self.probe_after_stall() => match never {},
        };
        *self.latency() = response.is_ok().then(|| sent.elapsed());
        response
    }

    async fn probe_after_stall(&self) -> Infallible {
        let latency = self.latency().unwrap_or_default();
        sleep(STALL_TIMEOUT.max(latency * 2)).await;
        if self.latency().take().is_some() {
            let mut probes = FuturesUnordered::new();
            for count in ROUNDS {
                probes.extend((0..count).map(|_| self.probe()));
                if timeout(ROUND_TIMEOUT, probes.next()).await.is_ok() {
                    break;
                }
            }
        }
        std::future::pending().await
    }

    /// Resolves after any response or error.
    async fn probe(&self) {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = Uri::from_static("/livez");
        if let Ok(response) = self.client.send(request).await {
            // A connection returns to the pool only after the whole response has been read.
            drop(response.into_body().collect_bytes().await);
        }
    }
}
