//! Sends each request to one member of the cluster, and to the next if that one fails or is slow.
//!
//! etcd-client's own load balancer picks members at random, so with one of three cut off, a third
//! of all requests would fail.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use etcd_client::{Client, ConnectOptions};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lock_runtime::store::StoreError;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::error::{OUTDATED_TOKEN, classify, says};

/// A request without a reply is also sent to the next member after this time. The manager
/// waits twice as long for a release.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// How often a connection with open requests is checked. etcd closes connections that check more
/// often than every 5 s (`--grpc-keepalive-min-time`).
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// How long such a check, or a connect, may take.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// A request is sent this often at most, or once to each member. It goes round more than once,
/// because members drop what they get during an election.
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
            // Otherwise a member that is cut off keeps requests and watches waiting.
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

    /// Returns the first success, the first permanent error, or else the last error. `request` may
    /// take effect on several members, in any order, also after this method has returned.
    pub(crate) async fn send<T, F>(&self, request: impl Fn(Client) -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let attempt = async |index: usize| {
            let (endpoint, client) = &self.clients[index];
            let connect = || Client::connect([endpoint], Some(self.options.clone()));
            let client = client.get_or_try_init(connect).await?;
            let mut reply = request(client.clone()).await;
            // Each change of a user or a role outdates all JWTs. The client renews only expired
            // ones.
            if reply.as_ref().is_err_and(|error| says(error, OUTDATED_TOKEN)) {
                client.refresh_token().await?;
                reply = request(client.clone()).await;
            }
            reply.map(|reply| (index, reply))
        };
        let (first, count) = (self.preferred.load(Ordering::Relaxed), self.clients.len());
        let mut untried = (first..first + count.max(MAX_ATTEMPTS)).map(|index| index % count);
        let mut attempts = FuturesUnordered::new();
        let mut last_error = StoreError::new("no etcd member was asked");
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
                    error => last_error = error,
                },
                Ok(None) => return Err(last_error),
                Err(_is_slow) => {}
            }
            // Other requests need not wait for this one to find a member.
            let _ = (self.preferred).compare_exchange(first, (first + 1) % count, Ordering::Relaxed, Ordering::Relaxed);
        }
    }
}
