//! Locks in PostgreSQL (`postgres://`). Each operation is a request to a function in `sql/`.

mod batcher;
mod connection;
mod endpoint;
mod error;
#[cfg(feature = "queue")]
pub(crate) mod jobs;
pub(crate) mod json;
mod listener;
pub(crate) mod schema;
mod statement;
mod subscriptions;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::try_join;
use futures_util::stream::{self, BoxStream};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use self::batcher::{Batcher, Connector, PendingReply};
use self::endpoint::Endpoint;
use crate::backend::cleanup::{self, AcquireGuard, InFlight, Server};
use crate::backend::release_retries::ReleaseRetries;
use crate::backend::settings::BackendSettings;
use crate::backend::{
    AcquireRequest, Acquired, Admin, AfterRelease, Backend, BackendError, BackendFuture, BackendResult, BoxFuture,
    Capabilities, Claim, Fences, HeldLock, REPLY_TIMEOUT, Released, Renewed, ResultStore, StoredLock, SubscribeTo,
    Subscription, invalid, runtime_ended,
};
use crate::background::runtime::{Deadline, RuntimeRef};
use crate::error::LockError;
use crate::holder::WaitingProcess;
use crate::options::LockMode;

const LIST_TIMEOUT: Duration = Duration::from_secs(4);
/// Each statement that renews leases flushes the disk, so there should be few.
const RENEWAL_WINDOW: Duration = Duration::from_millis(500);
/// The delay before a renewal is repeated because a row was locked. Mostly the release of that lease has locked it.
const LOCKED_ROW_DELAY: Duration = Duration::from_millis(10);
/// The other leases of a batch wait for that at most so long.
const LOCKED_ROW_TIMEOUT: Duration = Duration::from_millis(250);
/// The delay before `connect` asks the function for credentials again.
const LOGIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// An acquire takes an advisory lock for each key, and a whole server has room for some thousands.
const MAX_KEYS: usize = 1_000;
/// An entry of an index has at most 2,704 bytes, and an escaped key up to 2,048.
const MAX_NAMESPACE_BYTES: usize = 256;

#[derive(Clone)]
pub(crate) struct PostgresBackend {
    database: Arc<Database>,
    namespace: Arc<str>,
}

/// The five connections of a manager.
struct Database {
    connector: Arc<Connector>,
    /// Acquires and releases. They share a connection, so that a release never passes its acquire.
    locks: Batcher,
    /// Renewals and sweeps. These wait for no other transaction.
    renewals: Batcher,
    /// Changes of stored calls.
    #[cfg(feature = "queue")]
    jobs: Batcher,
    /// Lists and counts, which can take long.
    reports: Batcher,
    /// The first subscription starts it.
    listener: OnceLock<AbortOnDropHandle<()>>,
    /// The endpoints of `notifications_url`.
    direct: Option<Vec<Endpoint>>,
    releases: ReleaseRetries,
    created: Instant,
    /// The minute since `created` in which the next sweep is due.
    next_sweep_minute: AtomicU64,
    /// The same for the next warning of an old snapshot.
    next_warning_minute: AtomicU64,
}

impl Database {
    /// Warns once a minute at most. `process`: the id of the server process that has the snapshot.
    fn warn_of_old_snapshot(&self, process: u64) {
        let minute = self.created.elapsed().as_secs() / 60;
        if self.next_warning_minute.fetch_max(minute + 1, Ordering::Relaxed) <= minute {
            tracing::warn!(
                pid = process,
                "a PostgreSQL session keeps an old snapshot, so VACUUM cannot remove the rows of released locks; end its transaction (see `pg_stat_activity`)"
            );
        }
    }

    /// Deletes expired rows, once a minute. Call it for each request that may store something, so an idle manager sends nothing.
    fn sweep_if_due(self: &Arc<Self>) {
        let minute = self.created.elapsed().as_secs() / 60;
        if self.next_sweep_minute.fetch_max(minute + 1, Ordering::Relaxed) <= minute
            && let Some(background) = self.connector.background.get()
        {
            let database = Arc::clone(self);
            background.spawn(async move {
                let sweep = || {
                    database
                        .renewals
                        .request(json!({"do": "sweep"}), REPLY_TIMEOUT, Value::as_bool)
                };
                // After a failure, the next sweep does the work.
                while sweep().await.is_ok_and(|has_more| has_more) {}
            });
        }
    }
}

impl PostgresBackend {
    /// Opens no connection yet.
    pub(crate) fn new(url: &str, settings: &BackendSettings) -> Result<Self, LockError> {
        let invalid_option = |option, reason| LockError::invalid_option(None, option, reason);
        if settings.min_replicas > 0 {
            let reason = "it is for Redis; leave it out, and set `synchronous_standby_names` on the PostgreSQL server";
            return Err(invalid_option("min_replicas", reason.to_owned()));
        }
        if settings.namespace.len() > MAX_NAMESPACE_BYTES {
            return Err(invalid_option(
                "namespace",
                format!("with PostgreSQL, write at most {MAX_NAMESPACE_BYTES} bytes"),
            ));
        }
        let background = RuntimeRef::default();
        let connector = Arc::new(Connector {
            endpoints: Endpoint::parse(url, settings)?,
            namespace: (!settings.is_operator).then(|| settings.namespace.clone()),
            topics: Arc::default(),
            background: background.clone(),
            data_loss_epoch: watch::Sender::new(0),
            has_timed_out: AtomicBool::new(false),
        });
        let direct = settings
            .notifications_url
            .as_deref()
            .map(|url| Endpoint::parse(url, settings));
        let database = Database {
            locks: Batcher::new(&connector),
            renewals: Batcher::new(&connector),
            #[cfg(feature = "queue")]
            jobs: Batcher::new(&connector),
            reports: Batcher::new(&connector),
            connector,
            listener: OnceLock::new(),
            direct: direct
                .transpose()
                .map_err(|error| invalid_option("notifications_url", error.to_string()))?,
            releases: ReleaseRetries::new(background),
            created: Instant::now(),
            next_sweep_minute: AtomicU64::new(0),
            next_warning_minute: AtomicU64::new(0),
        };
        Ok(Self {
            database: Arc::new(database),
            namespace: settings.namespace.as_str().into(),
        })
    }

    fn deadline(&self, timeout: Duration) -> BackendResult<Deadline> {
        crate::backend::deadline(&self.database.connector.background, timeout)
    }

    /// Opens the two connections that every lease needs. A server may have none left when the first renewal is due.
    async fn connect(&self, timeout: Duration) -> BackendResult<()> {
        let deadline = self.deadline(timeout)?;
        let connect = async |batcher: &Batcher| {
            while let Err(failure) = batcher.connect(deadline.left()).await {
                let may_get_new_password = !failure.kind.is_final() && error::wrong_part(&failure).is_some();
                if !may_get_new_password || deadline.left() < timeout / 4 {
                    return Err(failure);
                }
                deadline.sleep(LOGIN_RETRY_DELAY).await;
            }
            Ok(())
        };
        try_join(connect(&self.database.locks), connect(&self.database.renewals))
            .await
            .map(drop)
    }

    async fn send_acquire(
        &self,
        claim: &Claim,
        request: &AcquireRequest,
        timeout: Duration,
        in_flight: &mut InFlight<PendingReply>,
    ) -> BackendResult<Acquired> {
        if claim.keys.all().len() > MAX_KEYS {
            return Err(BackendError::permanent(format!(
                "with PostgreSQL, one call can lock at most {MAX_KEYS} keys; use one key for all of them"
            )));
        }
        *in_flight = InFlight::Request(self.database.locks.send(acquire_request(claim, *request), timeout)?);
        let InFlight::Request(pending) = in_flight else {
            return Err(runtime_ended());
        };
        let reply = pending.wait().await;
        // After a failure the connection is replaced, so a release may pass the request.
        *in_flight = InFlight::Lost;
        let reply = reply?;
        if let Some(process) = reply["old_snapshot"].as_u64() {
            self.database.warn_of_old_snapshot(process);
        }
        read_acquired(&reply, claim, *request).ok_or_else(error::unreadable_reply)
    }

    /// Queues the request at once, not at the first poll.
    fn queue_release(
        &self,
        claim: &Claim,
        after: AfterRelease,
        timeout: Duration,
    ) -> impl Future<Output = BackendResult<Released>> + use<> {
        let request = json!({
            "do": "release", "names": [claim.name()], "token": claim.value.token.to_string(), "keep_ms": keep_ms(after), "namespace": *self.namespace,
        });
        let read: fn(&Value) -> _ = |reply| match reply.as_str()? {
            "done" => Some(Released::Done),
            "missing" => Some(Released::Missing),
            "taken" => Some(Released::Taken),
            _ => None,
        };
        self.database.locks.request(request, timeout, read)
    }

    /// A reply is `None` if another transaction keeps the row of that lease locked.
    async fn renew_all(&self, claims: &[(&Claim, Duration)], timeout: Duration) -> BackendResult<Vec<Option<Renewed>>> {
        let deadline = self.deadline(timeout)?;
        let (mut replies, retries) = (
            vec![None; claims.len()],
            deadline.within(LOCKED_ROW_TIMEOUT.min(timeout / 8)),
        );
        loop {
            let open = claims.iter().zip(&replies).filter(|(_, reply)| reply.is_none());
            let leases: Value = open
                .map(|((claim, ttl), _)| json!([claim.name(), claim.value.token.to_string(), json::millis(*ttl)]))
                .collect();
            let (request, read) = (json!({"do": "renew", "leases": leases}), |reply: &Value| {
                json::array(reply, read_renewed)
            });
            let renewed = self.database.renewals.request(request, deadline.left(), read).await?;
            for (reply, renewed) in replies.iter_mut().filter(|reply| reply.is_none()).zip(renewed) {
                *reply = renewed;
            }
            if !replies.contains(&None) || retries.left().is_zero() {
                return Ok(replies);
            }
            deadline.sleep(LOCKED_ROW_DELAY).await;
        }
    }

    fn read_memo(&self, request: Value, timeout: Duration) -> BackendFuture<'static, Option<String>> {
        Box::pin(
            self.database
                .locks
                .request(request, timeout, |reply| json::optional(reply, json::text)),
        )
    }
}

impl Server for PostgresBackend {
    type Request = PendingReply;

    fn releases(&self) -> &ReleaseRetries {
        &self.database.releases
    }

    fn send_release(
        &self,
        claim: &Claim,
        after: AfterRelease,
        timeout: Duration,
    ) -> impl Future<Output = BackendResult<Released>> + Send {
        self.queue_release(claim, after, timeout)
    }

    fn cancel(&self, mut pending: PendingReply) -> Option<impl Fn(&Claim) -> BackendFuture<'static, Released>> {
        if pending.withdraw() {
            return None;
        }
        let reply = async move { pending.wait().await.map(drop).map_err(Arc::new) }.shared();
        Some(move |claim: &Claim| -> BoxFuture<'static, _> {
            // Queued now, so that it comes before the caller's next acquire.
            let (release, reply) = (
                self.queue_release(claim, AfterRelease::Nothing, REPLY_TIMEOUT),
                reply.clone(),
            );
            Box::pin(async move {
                // Without a reply, the acquire may arrive after the release.
                reply.await.map_err(|failure| failure.without_source())?;
                release.await
            })
        })
    }
}

impl Backend for PostgresBackend {
    #[cfg_attr(not(feature = "queue"), expect(unused_variables, reason = "only jobs need it"))]
    fn capabilities(self: Arc<Self>, namespace: &str) -> Capabilities {
        Capabilities {
            #[cfg(feature = "queue")]
            jobs: Some(Arc::new(jobs::PostgresJobStore::new(
                Arc::clone(&self.database),
                namespace,
            ))),
            results: Some(Arc::clone(&self) as _),
            releases: self.database.releases.clone(),
            admin: Some(self),
            has_shared_holders: true,
            has_transactions: true,
            acquires_with_release: true,
            long_renewal_window: Some(RENEWAL_WINDOW),
        }
    }

    fn check(&self, timeout: Duration) -> BoxFuture<'_, Result<(), LockError>> {
        Box::pin(async move {
            self.connect(timeout).await.map_err(|mut failure| {
                if let Some(part) = error::wrong_part(&failure) {
                    return invalid(part, failure.reason);
                }
                // Only here: it is too long for the error of each call.
                if failure.reason.starts_with(schema::NOT_INSTALLED) {
                    failure.reason = format!("{0}\n\n{1}\n-- {0}", failure.reason, schema::SCHEMA);
                }
                LockError::backend(None, failure.reason, failure.source)
            })
        })
    }

    fn acquire<'a>(
        &'a self,
        claim: &'a Claim,
        request: &'a AcquireRequest,
        timeout: Duration,
    ) -> BackendFuture<'a, Acquired> {
        self.database.sweep_if_due();
        Box::pin(async move {
            let mut guard = AcquireGuard::new(self, claim, request);
            let reply = self.send_acquire(claim, request, timeout, &mut guard.in_flight).await;
            guard.finish(reply)
        })
    }

    fn steps(&self, claim: &Claim) -> Vec<Claim> {
        vec![claim.clone()]
    }

    fn renew<'a>(
        &'a self,
        claims: &'a [(&'a Claim, Duration)],
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<BackendResult<Renewed>>> {
        let locked = || {
            BackendError::transient(
                "another transaction has locked the lease's row in `distributed_lock.holder`; see `pg_stat_activity`",
            )
        };
        Box::pin(async move {
            match self.renew_all(claims, timeout).await {
                Ok(replies) => replies.into_iter().map(|reply| reply.ok_or_else(locked)).collect(),
                Err(failure) => claims.iter().map(|_| Err(failure.without_source())).collect(),
            }
        })
    }

    fn release<'a>(&'a self, claim: &'a Claim, after: AfterRelease, ttl: Duration) -> BackendFuture<'a, Released> {
        Box::pin(cleanup::release(self, claim, after, ttl))
    }

    fn subscribe(&self, to: SubscribeTo<'_>) -> Box<dyn Subscription> {
        let Database {
            connector,
            listener,
            direct,
            ..
        } = &*self.database;
        if let Some(background) = connector.background.get() {
            listener.get_or_init(|| {
                AbortOnDropHandle::new(background.spawn(listener::run(Arc::clone(connector), direct.clone())))
            });
        }
        connector.topics.subscribe(to, &connector.background)
    }

    fn data_loss_epoch(&self) -> Option<watch::Receiver<u64>> {
        Some(self.database.connector.data_loss_epoch.subscribe())
    }
}

impl Admin for PostgresBackend {
    fn inspect<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<HeldLock>> {
        Box::pin(
            self.database
                .locks
                .request(json!({"do": "inspect", "names": [name]}), timeout, read_held),
        )
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, BackendResult<Vec<HeldLock>>> {
        let (database, prefix) = (Arc::clone(&self.database), prefix.to_owned());
        Box::pin(stream::try_unfold(String::new(), move |after| {
            database.reports.request(
                json!({"do": "list", "prefix": prefix, "after": after}),
                LIST_TIMEOUT,
                |reply| {
                    let held = json::array(&reply["locks"], read_held)?.into_iter().flatten().collect();
                    Some(json::text(&reply["last"]).map(|last| (held, last)))
                },
            )
        }))
    }

    #[cfg(feature = "cli-core")]
    fn all_namespaces(&self) -> Option<Box<dyn crate::backend::AllNamespaces>> {
        Some(Box::new(self.clone()))
    }

    fn force_release<'a>(
        &'a self,
        name: &'a str,
        by: &'a str,
        only: Option<&'a str>,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        let request = json!({
            "do": "force_release", "names": [name], "by": by, "only": only, "namespace": *self.namespace,
        });
        Box::pin(self.database.locks.request(request, timeout, Value::as_bool))
    }

    fn released_by<'a>(&'a self, claim: &'a Claim) -> BoxFuture<'a, Option<String>> {
        let request = json!({"do": "recall", "kind": "released by", "key": claim.value.token.to_string()});
        let operator = self.read_memo(request, REPLY_TIMEOUT);
        Box::pin(async move { operator.await.ok().flatten() })
    }
}

impl ResultStore for PostgresBackend {
    fn store<'a>(
        &'a self,
        claim: &'a Claim,
        result: &'a crate::cached_result::NewResult,
        release: Option<AfterRelease>,
        _ttl: Duration,
        timeout: Duration,
    ) -> BackendFuture<'a, bool> {
        let request = json!({
            "do": "release_with_result", "names": [claim.name()], "token": claim.value.token.to_string(),
            "keep_ms": release.map(keep_ms), "namespace": *self.namespace,
            "result": result.record, "result_ms": json::millis(result.ttl),
        });
        Box::pin(self.database.locks.request(request, timeout, Value::as_bool))
    }

    fn load<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<String>> {
        self.read_memo(json!({"do": "recall", "kind": "result", "key": name}), timeout)
    }

    fn load_after_acquire<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<String>> {
        self.read_memo(
            json!({"do": "recall", "kind": "result", "key": name, "is_after_acquire": true}),
            timeout,
        )
    }

    fn forget<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, bool> {
        Box::pin(
            self.database
                .locks
                .request(json!({"do": "forget", "names": [name]}), timeout, Value::as_bool),
        )
    }
}

#[cfg(feature = "cli-core")]
impl crate::backend::AllNamespaces for PostgresBackend {
    fn search(&self, wanted: crate::backend::Search) -> BoxStream<'static, BackendResult<crate::backend::SearchPage>> {
        use futures_util::stream::{StreamExt, TryStreamExt};

        let namespaces = stream::once(self.database.reports.request(
            json!({"do": "register"}),
            LIST_TIMEOUT,
            |reply| {
                Some(crate::backend::SearchPage {
                    namespaces: json::array(reply, json::text)?,
                    names: Vec::new(),
                })
            },
        ));
        let locks = self.list("").map_ok(|held| crate::backend::SearchPage {
            namespaces: Vec::new(),
            names: held.into_iter().map(|lock| lock.name).collect(),
        });
        match wanted {
            crate::backend::Search::Namespaces => Box::pin(namespaces),
            crate::backend::Search::Everything => Box::pin(namespaces.chain(locks)),
        }
    }

    fn read<'a>(&'a self, _namespace: &'a str, names: &'a [String]) -> BackendFuture<'a, Vec<HeldLock>> {
        let held = futures_util::future::try_join_all(names.iter().map(|name| self.inspect(name, LIST_TIMEOUT)));
        Box::pin(async move { Ok(held.await?.into_iter().flatten().collect()) })
    }

    fn in_namespace(&self, namespace: &str) -> Arc<dyn Backend> {
        Arc::new(Self {
            database: Arc::clone(&self.database),
            namespace: namespace.into(),
        })
    }
}

/// For how long a lock stays taken after its release.
fn keep_ms(after: AfterRelease) -> u64 {
    match after {
        AfterRelease::Nothing => 0,
        AfterRelease::TakenFor(time) => json::millis(time),
    }
}

fn acquire_request(claim: &Claim, request: AcquireRequest) -> Value {
    let (mode, max_holders) = match claim.value.mode {
        LockMode::Exclusive => ("exclusive", 1),
        LockMode::Shared => ("shared", u32::MAX),
        LockMode::Permits(permits) => ("permits", permits),
    };
    let names: Value = claim.keys.all().iter().map(|key| key.name()).collect();
    let mut fields = json!({
        "do": "acquire", "names": names, "token": claim.value.token.to_string(), "value": claim.value.text(),
        "mode": mode, "max_holders": max_holders, "ttl_ms": json::millis(request.ttl),
    });
    if let Some(queue) = request.queue {
        fields["calls"] = queue.calls.into();
        fields["latency_ms"] = json::millis(queue.latency).into();
    }
    if request.queue.is_some() || !request.waited.is_zero() {
        fields["waited_ms"] = json::millis(request.waited).into();
    }
    fields
}

fn read_acquired(reply: &Value, claim: &Claim, request: AcquireRequest) -> Option<Acquired> {
    if let Some(fence) = reply["fence"].as_u64() {
        return Some(Acquired::Granted {
            // One fence, so the lease is never handed off: a tie could not tell its holders apart.
            fences: Fences::one(fence.into()),
            free_permits: reply["free_permits"].as_u64().unwrap_or(0).try_into().ok()?,
        });
    }
    let name = json::text(&reply["name"])?;
    let holder = Some(StoredLock {
        key_index: claim.keys.all().iter().position(|key| key.name() == name)?,
        ..read_stored(reply)?
    });
    Some(match request.queue {
        Some(_) => Acquired::Queued(holder),
        None => Acquired::Busy(holder),
    })
}

fn read_renewed(reply: &Value) -> Option<Option<Renewed>> {
    match reply.as_str()? {
        "done" => Some(Some(Renewed::Extended)),
        "missing" => Some(Some(Renewed::Missing)),
        "taken" => Some(Some(Renewed::Taken)),
        "locked" => Some(None),
        _ => None,
    }
}

fn read_stored(reply: &Value) -> Option<StoredLock> {
    Some(StoredLock {
        value: json::text(&reply["value"])?,
        remaining: Some(json::duration(&reply["remaining_ms"])?),
        key_index: 0,
    })
}

fn read_held(reply: &Value) -> Option<Option<HeldLock>> {
    let waiting = |waiter: &Value| {
        Some(WaitingProcess {
            value: json::text(&waiter[0])?,
            calls: waiter[1].as_u64()?,
        })
    };
    json::optional(reply, |held| {
        Some(HeldLock {
            name: json::text(&held["name"])?,
            lock: read_stored(held)?,
            holders: held["holders"].as_u64()?,
            waiting: json::array(&held["waiting"], waiting)?,
        })
    })
}
