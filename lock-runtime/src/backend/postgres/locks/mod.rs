//! Locks in PostgreSQL.
//!
//! Each holder and each waiter of a lock is a row with a number: the fencing token of a holder, or
//! a timestamp for a waiter. While any session has an old snapshot, VACUUM cannot remove deleted
//! rows, and they slow down queries. So each lock has a *horizon*: a number below which the lock
//! has no live rows. Queries for the lock's rows start at the horizon, and so skip the deleted
//! rows.
//!
//! # Why no live row is below the horizon
//!
//! A holder below the horizon would be invisible, so its lock would be granted twice.
//!
//! Two kinds of request raise the horizon: a successful acquire whose query was slow, and one in 50
//! of the releases that find waiters. Such a request holds the key's advisory lock, as does each
//! request that inserts a holder or a waiter. It reads the rows after taking the advisory lock, so
//! it sees every row. It raises the horizon at most to the lowest number of any existing row. That
//! includes expired rows, and rows that an application's open transaction still uses.
//!
//! A row's number never changes. A new row gets a number of at least the current horizon, even if
//! the clock was set back. Deleting a horizon is safe: queries then start at zero.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::try_join;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, TryFutureExt};
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::client::connector::Connector;
use super::client::database::Database;
use super::client::endpoint::Endpoint;
use super::client::hosts::Hosts;
use super::client::pool::{Kind, PendingReply};
use super::client::requests::{Acquire, AcquireReply, Lock, Page, Release, Request, Status, StoreResult};
use super::client::statements::Encoded;
use super::client::{error, json, listener};
use crate::backend::net::credentials::Credentials;
use crate::backend::net::settings::BackendSettings;
use crate::backend::outbox::Outbox;
use crate::backend::outbox::cleanup::{self, AcquireGuard, AcquireProgress, Server};
use crate::backend::{
    self, AcquireRequest, Acquired, Admin, AfterRelease, Applied, Backend, BackendError, BackendFuture, BackendResult,
    BoxFuture, Capabilities, Cause, Claim, ForceRelease, HeldLock, NewRecord, REPLY_TIMEOUT, Record, RecordBackend,
    RecordKind, Released, Renewals, Renewed, ResultBackend, SubscribeTo, Subscription, TimedRecord, TimedRecords,
    admit, invalid, renewed_together, retry_transient_if, runtime_ended,
};
#[cfg(feature = "__admin")]
use crate::backend::{AllNamespaces, Search, SearchPage};
use crate::background::retry::retry;
use crate::background::runtime::{BackgroundRuntime, Deadline};
use crate::error::LockError;

const LIST_TIMEOUT: Duration = Duration::from_secs(4);
/// Leases whose renewals are due within this time are renewed together, with one disk flush.
const RENEWAL_WINDOW: Duration = Duration::from_millis(500);
const LOGIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The maximum number of keys that one call may lock. Each key takes an advisory lock, and the
/// whole server only has room for a few thousand.
const MAX_KEYS: usize = 1_000;
/// The limit on a namespace's length. The namespace and a key must fit in one index entry (2,704
/// bytes), and an escaped key can take 2,048 bytes.
const MAX_NAMESPACE_BYTES: usize = 256;

#[derive(Clone)]
pub(crate) struct PostgresBackend {
    database: Arc<Database>,
}

impl PostgresBackend {
    /// Creates the backend, without connecting. `pool_credentials` are those of an sqlx pool, and
    /// are used only if `settings` has no `credentials` callback.
    pub(crate) fn new(
        url: &str,
        pool_credentials: Option<Credentials>,
        settings: &BackendSettings,
    ) -> Result<Self, LockError> {
        let invalid_option = |option, reason| LockError::invalid_option(None, option, reason);
        if settings.min_replicas > Some(0) {
            let reason = "this option applies only to Redis; remove it, and set `synchronous_standby_names` on the \
                          PostgreSQL server instead";
            return Err(invalid_option("min_replicas", reason.to_owned()));
        }
        if settings.namespace.len() > MAX_NAMESPACE_BYTES {
            let reason = format!("the namespace is too long for PostgreSQL; use at most {MAX_NAMESPACE_BYTES} bytes");
            return Err(invalid_option("namespace", reason));
        }
        let parse = |url| Endpoint::parse(url, settings);
        let mut endpoints = parse(url)?;
        for endpoint in &mut endpoints {
            endpoint.credentials = endpoint.credentials.take().or(pool_credentials.clone());
            endpoint.is_from_sqlx_pool = pool_credentials.is_some();
        }
        let direct = settings.notifications_url.as_deref().map(parse).transpose();
        let mut direct = direct.map_err(|error| invalid_option("notifications_url", error.to_string()))?;
        // The notification channel is named after the schema. So the listener must use the schema
        // of the main URL, whatever `notifications_url` says.
        for (listener, main) in direct.iter_mut().flatten().zip(endpoints.iter().cycle()) {
            listener.schema = main.schema.clone();
        }
        let hosts = |endpoints| Hosts::new(endpoints, &settings.resolver);
        let connector = Arc::new(Connector {
            hosts: hosts(endpoints),
            direct: direct.map(hosts),
            namespace: (!settings.is_operator).then(|| settings.namespace.clone()),
            is_for_command: settings.is_for_command,
            ..Connector::default()
        });
        Ok(Self {
            database: Arc::new(Database::new(connector)),
        })
    }

    fn deadline(&self, timeout: Duration) -> BackendResult<Deadline> {
        crate::backend::deadline(&self.database.connector.background, timeout)
    }

    /// Opens the connections for locks and for renewals. If the renewal connection were opened on
    /// first use, the server might have reached its connection limit by then.
    async fn connect(&self, timeout: Duration) -> BackendResult<()> {
        // Allow at least the URL's `connect_timeout`, plus one second to check or install the
        // schema.
        let first_timeout = self.database.connector.first_timeout();
        let deadline = self.deadline(timeout.max(first_timeout + Duration::from_secs(1)))?;
        let retries = deadline.within(timeout * 3 / 4);
        // Decide which login errors to retry. A rejected password is retried only if there is a
        // `credentials` callback, which may return a new password. "Too many connections" is
        // retried too: locks and renewals each try to log in, and if only one login succeeds, both
        // can share that session.
        let policy = |error: &BackendError| {
            let may_recover = !error.kind.is_final() && error::wrong_part(error).is_some();
            let delay = LOGIN_RETRY_DELAY.mul_f64(0.5 + fastrand::f64());
            let may_succeed = may_recover || error::is_server_full(error);
            if may_succeed && !retries.left().is_zero() {
                Some(delay)
            } else {
                None
            }
        };
        let pool = &self.database.pool;
        let connect = async |kind: Kind| retry(&deadline, policy, || pool.connect(kind, deadline.left())).await;
        try_join(connect(Kind::Lock), connect(Kind::Renewal)).await?;
        Ok(())
    }

    async fn send_acquire(
        &self,
        claim: &Claim,
        request: &AcquireRequest,
        timeout: Duration,
        in_flight: &mut AcquireProgress<PendingReply>,
    ) -> BackendResult<Acquired> {
        let deadline = self.deadline(timeout)?;
        let replies = || self.database.connector.last_reply.load(Ordering::Relaxed);
        let _permit = admit(&self.database.acquires, replies, &deadline).await?;
        let listener = request.queue.and_then(|_| self.database.connector.topics.listener());
        let acquire = Request::Acquire(Acquire::new(claim, request, listener)).into();
        *in_flight = AcquireProgress::Request(self.database.pool.send(Kind::Lock, acquire, deadline.left())?);
        let AcquireProgress::Request(pending) = in_flight else {
            return Err(runtime_ended());
        };
        let reply = pending.wait().await;
        // Set `Lost` before `?` can return an error. If the acquire got no answer, the
        // `AcquireGuard` that owns `in_flight` releases the lock as a precaution. `Lost` tells the
        // guard that the acquire may still reach the server after that release. If the outcome is
        // known, `AcquireGuard::finish` overwrites `Lost`.
        *in_flight = AcquireProgress::Lost;
        let reply = reply?;
        if let AcquireReply::Granted {
            old_snapshot: Some(pid),
            ..
        } = reply
        {
            self.database.warn_of_old_snapshot(pid);
        }
        reply
            .into_acquired(claim, request.fences())
            .ok_or_else(error::unreadable_reply)
    }

    /// Queues a release immediately, rather than when the future is first polled.
    fn queue_release(
        &self,
        claim: &Claim,
        release: backend::Release,
        timeout: Duration,
    ) -> impl Future<Output = BackendResult<Released>> + use<> {
        let mut request = Release::new(claim, Some(release.after));
        request.successor = release
            .successor
            .map(|next| Box::new(Acquire::of_successor(claim.name(), &next)));
        let mut request = Encoded::from(Request::Release(request));
        request.written = release.written;
        let reply = self.database.pool.request(Kind::Lock, request, timeout);
        reply.map(|status| match status? {
            Status::Done => Ok(Released::Done),
            Status::Missing => Ok(Released::Missing),
            Status::Taken => Ok(Released::Taken),
            Status::Locked => Err(error::unreadable_reply()),
        })
    }

    fn send<T: DeserializeOwned + 'static>(
        &self,
        request: Request<'_>,
        timeout: Duration,
    ) -> BackendFuture<'static, T> {
        Box::pin(self.database.pool.request(Kind::Lock, request.into(), timeout))
    }

    /// Sends a request, and retries transient errors until `timeout`.
    fn send_with_retries<T: DeserializeOwned + 'static>(
        &self,
        kind: Kind,
        request: Request<'_>,
        timeout: Duration,
    ) -> BackendFuture<'static, T> {
        let is_write = matches!(request, Request::ForceRelease { .. } | Request::Forget { .. });
        let database = Arc::clone(&self.database);
        let request = Encoded::from(request);
        let deadline = self.deadline(timeout);
        Box::pin(async move {
            let deadline = deadline?;
            // Do not retry a forced release or a deletion (`is_write`) if the server may already
            // have run it. The retry could delete a newer lock or cached result.
            let may_repeat = |error: &BackendError| !is_write || error.applied != Applied::Unknown;
            retry_transient_if(&deadline, may_repeat, || {
                database.pool.request(kind, request.clone(), deadline.left())
            })
            .await
        })
    }

    /// Deletes the value of this `kind` that is stored under `name`: a cached result or a record.
    /// Returns true if the value existed.
    fn delete_value(&self, name: &str, kind: &str, timeout: Duration) -> BackendFuture<'static, bool> {
        self.send_with_retries(Kind::Lock, Request::Forget { kind, names: [name] }, timeout)
    }
}

impl Server for PostgresBackend {
    type Request = PendingReply;

    fn outbox(&self) -> &Outbox {
        &self.database.outbox
    }

    fn send_release(
        &self,
        claim: &Claim,
        release: backend::Release,
        timeout: Duration,
    ) -> impl Future<Output = BackendResult<Released>> + Send {
        self.queue_release(claim, release, timeout)
    }

    fn cancel(&self, mut pending: PendingReply) -> Option<impl Fn(&Claim) -> BackendFuture<'static, Released>> {
        if pending.withdraw() {
            return None;
        }
        let reply = async move { pending.wait::<IgnoredAny>().await.map(drop).map_err(Arc::new) }.shared();
        Some(move |claim: &Claim| -> BoxFuture<'static, _> {
            // The cancelled acquire was already sent, so it may take the lock. Queue its release
            // now, not when the future is polled. Otherwise the caller's next acquire could
            // overtake the release, and find the lock still held.
            let release = self.queue_release(claim, backend::Release::new(AfterRelease::Nothing), REPLY_TIMEOUT);
            let reply = reply.clone();
            Box::pin(async move {
                // `reply` is the reply to the cancelled acquire. If it is an error, such as a
                // timeout, report the release as failed: the acquire may still reach the server
                // after the release, and take the lock.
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
            jobs: Some(Arc::new(super::jobs::PostgresJobBackend::new(
                &self.database,
                namespace,
            ))),
            results: Some(Arc::clone(&self) as _),
            outbox: self.database.outbox.clone(),
            records: Some(Arc::clone(&self) as _),
            schema: Some(self.database.connector.hosts.schema().clone()),
            admin: Some(self),
            has_shared_holders: true,
            has_single_keys_only: false,
            max_keys: Some(MAX_KEYS),
            has_wait_queues: true,
            is_in_process: false,
            long_renewal_window: Some(RENEWAL_WINDOW),
        }
    }

    fn start(&self, runtime: &Arc<BackgroundRuntime>) {
        self.database.connector.background.set(runtime);
    }

    fn check(&self, timeout: Duration) -> BoxFuture<'_, Result<(), LockError>> {
        Box::pin(async move {
            self.connect(timeout)
                .await
                .map_err(|failure| match error::wrong_part(&failure) {
                    Some(part) => invalid(part.name(), failure.reason),
                    None if failure.cause == Some(Cause::WrongSchema) => {
                        LockError::invalid_option(None, "schema", failure.reason)
                    }
                    None => failure.into_unavailable(None),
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

    fn database(&self) -> Option<(&str, std::time::SystemTime)> {
        self.database.connector.hosts.database()
    }

    fn steps(&self, claim: &Claim) -> Vec<Claim> {
        vec![claim.clone()]
    }

    fn renew<'a>(&'a self, claims: &'a [(&'a Claim, Duration)], timeout: Duration) -> Renewals<'a> {
        let read = |status| match status {
            Status::Done => Ok(Renewed::Extended),
            Status::Missing => Ok(Renewed::Missing),
            Status::Taken => Ok(Renewed::Taken),
            Status::Locked => Err(error::row_is_locked()),
        };
        let leases = claims
            .iter()
            .map(|(claim, ttl)| (claim.name(), claim.value.token, json::millis(*ttl)));
        let request = Request::Renew {
            leases: leases.collect(),
        };
        let reply = self
            .database
            .pool
            .request::<Vec<Status>>(Kind::Renewal, request.into(), timeout);
        renewed_together(reply.map(move |reply| match reply {
            Ok(replies) => replies.into_iter().map(read).collect(),
            Err(failure) => claims.iter().map(|_| Err(failure.without_source())).collect(),
        }))
    }

    fn release<'a>(
        &'a self,
        claim: &'a Claim,
        release: backend::Release,
        ttl: Duration,
    ) -> BackendFuture<'a, Released> {
        Box::pin(cleanup::release(self, claim, release, ttl))
    }

    fn subscribe(&self, to: SubscribeTo<'_>) -> Box<dyn Subscription> {
        let connector = &self.database.connector;
        if let Some(background) = connector.background.get() {
            let run = || listener::run(Arc::clone(connector), Arc::clone(&self.database.pool));
            let listen = || AbortOnDropHandle::new(background.spawn(run()));
            self.database.listener.get_or_init(listen);
        }
        connector.topics.subscribe(to)
    }

    fn data_loss_epoch(&self) -> Option<watch::Receiver<u64>> {
        Some(self.database.connector.data_loss_epoch.subscribe())
    }
}

impl Admin for PostgresBackend {
    fn inspect<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, Option<HeldLock>> {
        let lock = self.send_with_retries(Kind::Lock, Request::Inspect { names: [name] }, timeout);
        Box::pin(lock.map_ok(|lock: Option<Lock>| lock.map(HeldLock::from)))
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, BackendResult<Vec<HeldLock>>> {
        let backend = self.clone();
        let prefix = prefix.to_owned();
        Box::pin(stream::try_unfold(String::new(), move |after| {
            let request = Request::List { prefix: &prefix, after };
            let read = |Page { locks, last }| Some((locks.into_iter().flatten().map(HeldLock::from).collect(), last?));
            backend
                .send_with_retries(Kind::Read, request, LIST_TIMEOUT)
                .map_ok(read)
        }))
    }

    #[cfg(feature = "__admin")]
    fn all_namespaces(&self) -> Option<Box<dyn AllNamespaces>> {
        Some(Box::new(self.clone()))
    }

    fn force_release<'a>(&'a self, request: ForceRelease<'a>, timeout: Duration) -> BackendFuture<'a, bool> {
        let request = Request::ForceRelease {
            names: [request.name],
            by: request.by,
            only: request.only,
        };
        self.send_with_retries(Kind::Lock, request, timeout)
    }

    fn released_by<'a>(&'a self, claim: &'a Claim) -> BoxFuture<'a, Option<String>> {
        let request = Request::Recall {
            kind: "released by",
            key: &claim.value.token.to_string(),
        };
        let operator = self.send(request, REPLY_TIMEOUT);
        Box::pin(async move { operator.await.ok().flatten() })
    }
}

impl ResultBackend for PostgresBackend {
    fn forget<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, bool> {
        self.delete_value(name, "result", timeout)
    }

    fn store<'a>(&'a self, request: backend::StoreResult<'a>, timeout: Duration) -> BackendFuture<'a, bool> {
        let mut release = Release::new(request.claim, request.release);
        release.result = Some(StoreResult {
            result: &request.result.record,
            result_ms: json::millis(request.result.ttl),
        });
        let kind = Kind::of_result(request.result.record.len());
        let request = Request::ReleaseWithResult(release).into();
        Box::pin(self.database.pool.request(kind, request, timeout))
    }

    fn fetch<'a>(&'a self, key: &'a str, bytes: usize, timeout: Duration) -> BackendFuture<'a, Option<String>> {
        let request = Request::Recall { kind: "result", key };
        self.send_with_retries(Kind::of_result(bytes), request, timeout)
    }

    #[cfg(feature = "__admin")]
    fn load<'a>(&'a self, key: &'a str, timeout: Duration) -> BackendFuture<'a, Option<String>> {
        self.send(Request::Recall { kind: "result", key }, timeout)
    }

    #[cfg(feature = "__admin")]
    fn remaining<'a>(&'a self, key: &'a str, timeout: Duration) -> BackendFuture<'a, Option<Duration>> {
        let remaining = self.send_with_retries(Kind::Lock, Request::ResultRemaining { key }, timeout);
        Box::pin(remaining.map_ok(|ms: Option<u64>| ms.map(Duration::from_millis)))
    }
}

impl RecordBackend for PostgresBackend {
    fn read_one<'a>(&'a self, name: &'a str, kind: RecordKind, timeout: Duration) -> BackendFuture<'a, TimedRecord> {
        let parse = |(now_ms, record): (u64, Option<String>)| (now_ms, record.as_deref().and_then(Record::parse));
        let kind = kind.name();
        Box::pin(self.send(Request::ReadRecord { name, kind }, timeout).map_ok(parse))
    }

    fn read<'a>(&'a self, name: &'a str, timeout: Duration) -> BackendFuture<'a, TimedRecords> {
        let parse = |(now_ms, records): (u64, [Option<String>; 3])| (now_ms, records.map(|text| Record::parse(&text?)));
        Box::pin(self.send(Request::ReadSchedule { name }, timeout).map_ok(parse))
    }

    fn changes(&self, name: &str) -> Option<Box<dyn Subscription>> {
        Some(self.subscribe(SubscribeTo::Release(&format!("schedule {name}"))))
    }

    fn write<'a>(&'a self, name: &'a str, record: &'a NewRecord, timeout: Duration) -> BackendFuture<'a, bool> {
        let request = Request::WriteRecord {
            names: [name],
            kind: record.kind.name(),
            number: record.number,
            text: &record.text,
            retention_ms: record.retention_ms,
            ends_run: record.is_announced,
        };
        self.send(request, timeout)
    }

    fn delete<'a>(&'a self, name: &'a str, kind: RecordKind, timeout: Duration) -> BackendFuture<'a, bool> {
        self.delete_value(name, kind.name(), timeout)
    }
}

#[cfg(feature = "__admin")]
impl AllNamespaces for PostgresBackend {
    fn search(&self, wanted: Search<'_>) -> BoxStream<'static, BackendResult<SearchPage>> {
        use futures_util::stream::{StreamExt, TryStreamExt};

        let namespaces = self.send_with_retries(Kind::Read, Request::Register { namespace: None }, LIST_TIMEOUT);
        let namespaces = stream::once(namespaces).map_ok(|namespaces| SearchPage {
            namespaces,
            ..SearchPage::default()
        });
        let schedules = self.send_with_retries(Kind::Lock, Request::ListSchedules, LIST_TIMEOUT);
        let schedules = stream::once(schedules).map_ok(|schedules| SearchPage {
            schedules,
            ..SearchPage::default()
        });
        let locks = |held: Vec<HeldLock>| SearchPage {
            names: held.into_iter().map(|lock| lock.name).collect(),
            ..SearchPage::default()
        };
        match wanted {
            Search::Namespaces => namespaces.boxed(),
            Search::Schedules => namespaces.chain(schedules).boxed(),
            Search::Everything(prefix) => namespaces
                .chain(schedules)
                .chain(self.list(prefix).map_ok(locks))
                .boxed(),
        }
    }

    fn read<'a>(&'a self, _namespace: &'a str, names: &'a [String]) -> BackendFuture<'a, Vec<HeldLock>> {
        let held = futures_util::future::try_join_all(names.iter().map(|name| self.inspect(name, LIST_TIMEOUT)));
        Box::pin(async move { Ok(held.await?.into_iter().flatten().collect()) })
    }

    fn in_namespace(&self, _namespace: &str) -> Arc<dyn Backend> {
        Arc::new(self.clone())
    }
}

#[cfg(all(test, feature = "__all_tests"))]
mod tests;
