//! Removes dead connections from the pool of a `kube::Client`.
//!
//! If the network silently drops connections, they stay in the pool, and each retry hangs on the
//! next one. With enough of them, a lease would expire before a renewal reaches the server. The
//! client cannot be told to empty its pool, but it closes the connection of a cancelled request. So
//! this module sends probes until one gets a response, and cancels the others.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt};
use http::{Request, Uri};
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Body, Client};

const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of probes in each round. The total is small, because each probe can cost a struggling
/// server a TLS handshake.
const ROUNDS: [u32; 5] = [1, 2, 4, 8, 16];
const ROUND_TIMEOUT: Duration = Duration::from_millis(400);
/// The cooldown that each probe adds. It limits the rate of probes to a slow server. It must exceed
/// `ROUND_TIMEOUT`, so that only one task sends probes at a time.
const COOLDOWN_PER_PROBE: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(crate) struct Pool {
    client: Client,
    cooldown_end: Arc<Mutex<Instant>>,
}

impl Pool {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            cooldown_end: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Sends `request`. If it stalls, removes dead connections so that a retry gets through.
    pub(crate) async fn send(&self, request: Request<Vec<u8>>) -> io::Result<http::Response<Body>> {
        tokio::select! {
            biased;
            response = self.client.send(request) => response,
            never = self.probe_after_stall() => match never {},
        }
    }

    async fn probe_after_stall(&self) -> Infallible {
        sleep(STALL_TIMEOUT).await;
        if *self.cooldown_end() <= Instant::now() {
            let mut probes = FuturesUnordered::new();
            for count in ROUNDS {
                self.extend_cooldown(COOLDOWN_PER_PROBE * count);
                probes.extend((0..count).map(|_| self.probe()));
                if timeout(ROUND_TIMEOUT, probes.next()).await.is_ok() {
                    break;
                }
            }
        }
        std::future::pending().await
    }

    fn cooldown_end(&self) -> MutexGuard<'_, Instant> {
        self.cooldown_end.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn extend_cooldown(&self, time: Duration) {
        let mut end = self.cooldown_end();
        *end = Instant::now().max(*end) + time;
    }

    /// Resolves after any response or error. `/livez` needs no permission, and is exempt from the
    /// server's request queues.
    async fn probe(&self) {
        let mut request = Request::new(Vec::new());
        *request.uri_mut() = Uri::from_static("/livez");
        if let Ok(response) = self.client.send(request).await {
            // A connection returns to the pool only after the whole response has been read.
            drop(response.into_body().try_concat().await);
        }
    }
}
