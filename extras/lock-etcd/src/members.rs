//! Sends each request to one member of the cluster, and to the next if that one fails or is slow.
//!
//! etcd-client's own load balancer is not used, because it picks members at random. With one of
//! three members down, a third of all requests would fail.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use etcd_client::{Client, ConnectOptions};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lock_runtime::store::StoreError;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::error::{OUTDATED_TOKEN, classify, says};

/// How long to wait for a reply before also sending the request to the next member. This is half of
/// the time that the manager waits for a release.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// The keep-alive interval of a connection with open requests. etcd closes connections that ping
/// more often than every 5 s (`--grpc-keepalive-min-time`).
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout for connecting, and for a keep-alive ping.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of attempts per request, unless the cluster has more members than this. A
/// member may be tried twice, because members drop requests during an election.
const MAX_ATTEMPTS: usize = 6;

pub(crate) struct Members {
    /// Each client is created on first use, so that its tasks run on the store's thread, where the
    /// application cannot block them.
    clients: Vec<(String, OnceCell<Client>)>,
    options: ConnectOptions,
    /// The index of the member that is asked first.
    preferred: AtomicUsize,
}

impl Members {
    pub(crate) fn new(endpoints: &[String], options: ConnectOptions) -> Self {
        let options = options
            // Make a member without a leader reject requests instead of letting them hang.
            .with_require_leader(true)
            .with_keep_alive(PING_INTERVAL, CONNECTION_TIMEOUT)
            .with_keep_alive_while_idle(false)
            .with_connect_timeout(CONNECTION_TIMEOUT)
            .with_auto_token_refresh(true);
        Self {
            clients: endpoints.iter().map(|url| (url.clone(), OnceCell::new())).collect(),
            options,
            preferred: AtomicUsize::new(0),
        }
    }

    pub(crate) fn of_client(client: &Client) -> Self {
        Self {
            clients: vec![(String::new(), client.clone().into())],
            options: ConnectOptions::new(),
            preferred: AtomicUsize::new(0),
        }
    }

    /// Sends `request` to the members in turn, until it succeeds or fails permanently. If all
    /// attempts fail, returns the last error, but an outage only if all of them were one.
    ///
    /// Several copies of the request may take effect, in any order, even after this method returns.
    pub(crate) async fn send<T, F>(&self, request: impl Fn(Client) -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let attempt = async |index: usize| {
            let (endpoint, client) = &self.clients[index];
            let connect = || Client::connect([endpoint], Some(self.options.clone()));
            let client = client.get_or_try_init(connect).await?;
            let mut reply = request(client.clone()).await;
            // Changing any user or role invalidates all JWTs. The client refreshes its token only
            // on expiry, so refresh it here.
            if reply.as_ref().is_err_and(|error| says(error, OUTDATED_TOKEN)) {
                client.refresh_token().await?;
                reply = request(client.clone()).await;
            }
            reply.map(|reply| (index, reply))
        };
        let (first, count) = (self.preferred.load(Ordering::Relaxed), self.clients.len());
        let mut untried = (first..first + count.max(MAX_ATTEMPTS)).map(|index| index % count);
        let mut attempts = FuturesUnordered::new();
        let mut last_error = StoreError::new("the request was not sent to any etcd member");
        loop {
            attempts.extend(untried.next().map(attempt));
            match timeout(HEDGE_DELAY, attempts.next()).await {
                Ok(Some(Ok((index, reply)))) => {
                    if index != first {
                        self.preferred.store(index, Ordering::Relaxed);
                    }
                    return Ok(reply);
                }
                Ok(Some(Err(error))) => match classify(error) {
                    error if error.is_permanent() => return Err(error),
                    error if error.is_outage() && !last_error.is_outage() => {}
                    error => last_error = error,
                },
                Ok(None) => return Err(last_error),
                Err(_is_slow) => {}
            }
            // The preferred member is slow or has failed, so let other requests start with the
            // next.
            let _ = (self.preferred).compare_exchange(first, (first + 1) % count, Ordering::Relaxed, Ordering::Relaxed);
        }
    }
}
