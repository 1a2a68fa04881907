//! Redis Sentinel: looks up the master for each new connection, and verifies that it really is a
//! master.
//!
//! The `redis` crate's sentinel client is not used: it keeps using the old master after a failover
//! (redis#1438), and writes to it again once it has restarted (measured: 40 writes in 10 s).

pub(super) mod failover;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ::url::Url;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use redis::{Cmd, Value, cmd};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::batch::command;
use super::endpoint::{Endpoint, NamedBy, ServerLocator};
use super::error::{classify, is_login_refused, no_reply};
use super::multiplexer::Multiplexer;
use super::reply::{text, unexpected};
use super::url::{self, Sentinel};
use crate::backend::net::settings::BackendSettings;
use crate::backend::{
    Applied, Away, BackendError, BackendErrorKind, BackendFuture, BackendResult, Cause, REPLY_TIMEOUT, invalid,
};
use crate::background::runtime::{RuntimeRef, boxed};
use crate::error::LockError;
use crate::sync::Mutex;

/// When looking up the master, how long to wait for the remaining sentinels after the first one has
/// replied.
const LATE_VOTE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the first reply from any sentinel. It must be shorter than the timeout of
/// `LockManager::connect`, so that the user sees that no sentinel replied instead of a generic
/// timeout.
const FIRST_VOTE_TIMEOUT: Duration = Duration::from_millis(3_500);
/// The delay before resubscribing to a sentinel after a subscription breaks.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct SentinelLocator(Arc<Sentinels>);

struct Sentinels {
    service: String,
    sentinels: Vec<Sentinel>,
    /// The settings and credentials for the master. Its address is replaced by the one that the
    /// sentinels report.
    master: Endpoint,
    failover_epoch: watch::Sender<u64>,
    /// Incremented on each failover, because the new master may lack the latest writes.
    data_loss_epoch: Arc<watch::Sender<u64>>,
    /// The master that the most recent connection used.
    current: Mutex<Option<(String, u16)>>,
    /// See [`SentinelLocator::messages`].
    messages: AtomicU64,
    is_watching: AtomicBool,
    background: RuntimeRef,
}

impl SentinelLocator {
    /// Creates a locator for the master of `service`. Fails with [`LockError::InvalidUrl`], which
    /// names the invalid part.
    pub(crate) fn new(
        urls: &[Url],
        service: &str,
        settings: &BackendSettings,
        data_loss_epoch: Arc<watch::Sender<u64>>,
        background: RuntimeRef,
    ) -> Result<Self, LockError> {
        let mut sentinels = Vec::new();
        let mut master = None;
        for url in urls {
            let (sentinel, its_master) = url::sentinel(url, settings)?;
            sentinels.push(sentinel);
            master = Some(its_master);
        }
        let no_sentinel = "the URL lists no sentinel; write for example `redis+sentinel://host:26379/mymaster`";
        Ok(Self(Arc::new(Sentinels {
            service: service.to_owned(),
            sentinels,
            master: master.ok_or_else(|| invalid("host", no_sentinel))?,
            failover_epoch: watch::Sender::new(0),
            data_loss_epoch,
            current: Mutex::default(),
            messages: AtomicU64::new(0),
            is_watching: AtomicBool::new(false),
            background,
        })))
    }

    /// Returns a number that grows whenever a failover may have begun or ended.
    pub(super) fn messages(&self) -> u64 {
        self.0.messages.load(Ordering::Acquire)
    }
}

impl Sentinels {
    /// Returns the master that most sentinels report, so that one stale or hanging sentinel cannot
    /// decide the result.
    async fn master(&self) -> BackendResult<(String, u16)> {
        // The time for votes begins when the first sentinel can be asked.
        let lookups = self.sentinels.iter().flatten().map(Endpoint::until_resolved);
        lookups.collect::<FuturesUnordered<_>>().next().await;
        let mut deadline = Instant::now() + FIRST_VOTE_TIMEOUT;
        let query = |sentinel| query_master(sentinel, &self.service, &self.background);
        let mut replies: FuturesUnordered<_> = self.sentinels.iter().map(query).collect();
        let mut votes: HashMap<Option<(String, u16)>, usize> = HashMap::new();
        let mut failures = Vec::new();
        while let Ok(Some(reply)) = timeout_at(deadline, replies.next()).await {
            match reply {
                Err(failure) => failures.push(failure),
                Ok(reply) => {
                    deadline = deadline.min(Instant::now() + LATE_VOTE_TIMEOUT);
                    let count = votes.entry(reply).or_default();
                    *count += 1;
                    if *count > self.sentinels.len() / 2 {
                        break;
                    }
                }
            }
        }
        let known = votes.iter().filter(|(reply, _)| reply.is_some());
        match known.max_by_key(|(_, count)| **count) {
            Some((Some(address), _)) => Ok(address.clone()),
            _ if votes.is_empty() => Err(self.no_vote(failures)),
            _ => Err(BackendError {
                cause: Some(Cause::UnknownService),
                ..BackendError::permanent(format!(
                    "the sentinels ({}) do not monitor a master named `{}`; use the name from the `sentinel monitor` \
                     line of their configuration",
                    self.addresses(),
                    self.service
                ))
            }),
        }
    }

    /// Builds the error for a lookup in which each sentinel has failed or stayed silent.
    fn no_vote(&self, mut failures: Vec<BackendError>) -> BackendError {
        let mistake = failures.iter().position(|failure| !failure.is_away());
        let last = match mistake {
            Some(index) => Some(failures.swap_remove(index)),
            None => failures.pop(),
        };
        let last = last.unwrap_or_else(|| no_reply("connecting to", Applied::NotSent));
        let addresses = self.addresses();
        let reason = if is_login_refused(&last) {
            format!(
                "could not log in to the sentinels ({addresses}); put their login in the URL as \
                 `?sentinel_user=…&sentinel_password=…`"
            )
        } else {
            let hint = self.master.scheme_hint(&last);
            format!(
                "could not query any of the sentinels ({addresses}); last error: {}{hint}",
                last.reason
            )
        };
        // Another sentinel may come back, so a retry may help even after a mistake.
        BackendError {
            source: last.source,
            ..BackendError::transient(last.away, reason)
        }
    }

    fn addresses(&self) -> String {
        let addresses: Vec<String> = self.sentinels.iter().map(|sentinel| sentinel[0].address()).collect();
        addresses.join(", ")
    }

    /// Starts one task per sentinel that listens for its failover messages. Only the first call has
    /// an effect.
    fn watch_failovers(self: &Arc<Self>) {
        if !self.is_watching.swap(true, Ordering::Relaxed) {
            for sentinel in &self.sentinels {
                tokio::spawn(boxed(watch_sentinel(sentinel.clone(), Arc::downgrade(self))));
            }
        }
    }

    /// Records a failover if the sentinels now report a different master.
    async fn check_master(&self) {
        match self.master().await {
            Ok(master) if self.current.lock().as_ref() != Some(&master) => self.record_failover(),
            Ok(_) => {}
            Err(failure) => tracing::debug!(
                reason = failure.reason,
                "could not get the master's address from the sentinels"
            ),
        }
    }

    fn record_failover(&self) {
        // Increment `failover_epoch` first, which invalidates the connections to the old master. A
        // change of `data_loss_epoch` makes the manager renew all leases at once, and those
        // renewals must reach the new master.
        self.failover_epoch.send_modify(|count| *count += 1);
        self.messages.fetch_add(1, Ordering::AcqRel);
        self.data_loss_epoch.send_modify(|count| *count += 1);
    }
}

impl ServerLocator for SentinelLocator {
    fn endpoint(&self) -> BackendFuture<'_, Endpoint> {
        Box::pin(async {
            self.0.watch_failovers();
            let (host, port) = self.0.master().await?;
            let endpoint = self.0.master.with_address(&host, port, NamedBy::Sentinels);
            let before = self.0.current.lock().replace((host.clone(), port));
            if before.is_some_and(|before| before != (host, port)) {
                self.0.record_failover();
            }
            Ok(endpoint)
        })
    }

    fn check_server<'a>(&'a self, endpoint: &'a Endpoint, connection: &'a Multiplexer) -> BackendFuture<'a, ()> {
        Box::pin(async move {
            let reply = connection.command(&cmd("ROLE")).await;
            let role = match reply.and_then(Value::extract_error).map_err(classify)? {
                Value::Array(parts) => parts.first().and_then(text),
                other => return Err(unexpected(&other)),
            };
            match role.as_deref() {
                Some("master") => Ok(()),
                _ => Err(BackendError::transient(
                    Away::Refusing,
                    format!(
                        "the sentinels report {} as the master, but it is a replica; a failover may be in progress",
                        endpoint.address()
                    ),
                )),
            }
        })
    }

    fn failover_epoch(&self) -> Option<watch::Receiver<u64>> {
        Some(self.0.failover_epoch.subscribe())
    }

    fn sentinels(&self) -> Option<Self> {
        Some(self.clone())
    }
}

/// Queries one sentinel for the master's address. Returns `None` if it does not know the service.
async fn query_master(
    sentinel: &Sentinel,
    service: &str,
    background: &RuntimeRef,
) -> BackendResult<Option<(String, u16)>> {
    let request = command(("SENTINEL", "GET-MASTER-ADDR-BY-NAME", service));
    match query(sentinel, &[request], background).await?.0 {
        Value::Nil => Ok(None),
        Value::Array(parts) => {
            let mut parts = parts.iter().filter_map(text);
            let host = parts.next();
            let port = parts.next().and_then(|port| port.parse().ok());
            Ok(host.zip(port))
        }
        other => Err(unexpected(&other)),
    }
}

/// Sends one or two requests to a sentinel, which has one endpoint for each login to try. Only the
/// first must succeed.
async fn query(sentinel: &Sentinel, requests: &[Cmd], background: &RuntimeRef) -> BackendResult<Replies> {
    let mut last = BackendError::transient(Away::No, "");
    for endpoint in sentinel {
        match query_endpoint(endpoint, requests, background).await {
            // A permanent failure may mean that the sentinel refused this login. Try the next
            // `endpoint`, which is the same sentinel with the master's credentials.
            Err(failure) if failure.kind == BackendErrorKind::Permanent => last = failure,
            reply => return reply,
        }
    }
    Err(last)
}

type Replies = (Value, Option<Value>);

async fn query_endpoint(sentinel: &Endpoint, requests: &[Cmd], background: &RuntimeRef) -> BackendResult<Replies> {
    let connection = sentinel.open().await?;
    let replies = background.time_login(connection.send_unbatched(requests)).await;
    let mut replies = replies.map_err(classify)?.into_iter();
    let first = replies.next().unwrap_or_default().extract_error().map_err(classify)?;
    Ok((first, replies.next()))
}

/// Follows the failover messages of one sentinel, until the backend is dropped.
async fn watch_sentinel(sentinel: Sentinel, sentinels: Weak<Sentinels>) {
    while sentinels.strong_count() > 0 {
        for endpoint in &sentinel {
            if let Ok(Ok(mut connection)) = timeout(REPLY_TIMEOUT, endpoint.subscribe()).await
                && let Ok(Ok(())) = timeout(REPLY_TIMEOUT, connection.subscribe("+switch-master")).await
            {
                // Separately, so that a user who may not read this channel still follows failovers.
                let _optional = timeout(REPLY_TIMEOUT, connection.subscribe("+try-failover")).await;
                let mut messages = connection.on_message();
                loop {
                    // Check the master before waiting for a message, because a failover may have
                    // happened before the subscription. A message about another service only causes
                    // a harmless extra check.
                    match sentinels.upgrade() {
                        Some(sentinels) => {
                            sentinels.messages.fetch_add(1, Ordering::AcqRel);
                            sentinels.check_master().await;
                        }
                        None => return,
                    }
                    if messages.next().await.is_none() {
                        break;
                    }
                }
            }
        }
        sleep(RETRY_DELAY).await;
    }
}
