//! Opens the sessions of a manager, and lets its batchers share one while the server refuses more.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join3;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::connection::{Connection, OPEN_TIMEOUT};
use super::endpoint::Endpoint;
use super::error::{is_login_refused, no_reply};
use super::lock_requests::Request;
use super::schema;
use super::statements::Batch;
use super::subscriptions::Subscriptions;
use crate::backend::net::resolver::Resolver;
use crate::backend::{Applied, BackendError, BackendResult};
use crate::background::backoff::JitteredBackoff;
use crate::background::clock::Clock;
use crate::background::latency::{STALL_GRACE, STALL_TIMEOUT};
use crate::background::log_throttle::LogThrottle;
use crate::background::runtime::RuntimeRef;
use crate::sync::Mutex;

const PROBE_BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));

/// What a session is for. A batcher without a session borrows the first one in this order.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    Locks,
    Renewals,
    Jobs,
}

#[derive(Default)]
pub(super) struct Connector {
    pub(super) endpoints: Vec<Endpoint>,
    /// The endpoints of the setting `notifications_url`, which lets the listener bypass a
    /// connection pooler.
    pub(super) direct: Option<Vec<Endpoint>>,
    /// `None` for the CLI's manager, which does not install the schema or register a namespace.
    pub(super) namespace: Option<String>,
    pub(super) resolver: Resolver,
    pub(super) topics: Arc<Subscriptions>,
    pub(super) background: RuntimeRef,
    /// Counts reconnects. A reconnect may mean a failover that lost locks, so the manager renews
    /// all leases when this count changes.
    pub(super) data_loss_epoch: watch::Sender<u64>,
    /// True once a login has succeeded.
    pub(super) has_connected: AtomicBool,
    /// The session that each [`Purpose`] uses now.
    pub(super) sessions: [watch::Sender<Weak<Connection>>; 3],
    pub(super) sharing_warnings: Mutex<LogThrottle>,
}

impl Connector {
    /// Returns the URL's `connect_timeout` until the first successful login, then zero. Callers
    /// wait at least this long for a connection. The first login gets the extra time because a
    /// suspended server may have to start. A reconnect does not, because renewals would be delayed
    /// while it hangs.
    pub(super) fn first_timeout(&self) -> Duration {
        let timeout = self.endpoints.first().and_then(|endpoint| endpoint.connect_timeout);
        let is_first = !self.has_connected.load(Ordering::Relaxed);
        timeout.filter(|_| is_first).unwrap_or_default()
    }

    /// Returns an open session after a failed login. Unless the server has refused that, the
    /// session may be dead, and only a renewal has nothing to gain from a quick error.
    pub(super) fn borrow(&self, purpose: Purpose, failure: &BackendError) -> Option<Arc<Connection>> {
        let may_borrow = matches!(purpose, Purpose::Renewals) || is_login_refused(failure);
        let mut sessions = self.sessions.iter().filter_map(|session| session.borrow().upgrade());
        sessions.find(|session| may_borrow && !session.closed.is_cancelled())
    }

    pub(super) fn warn_of_sharing(&self, reason: &str) {
        if self.sharing_warnings.lock().is_due(Clock::Real.now()) {
            tracing::warn!(
                reason,
                "could not open another connection to PostgreSQL, so locks, renewals and jobs share the open \
                 sessions, and can delay each other"
            );
        }
    }

    pub(super) async fn connect(&self) -> BackendResult<Connection> {
        let latency = self.background.get().map(|background| background.latency.get());
        // Connecting and logging in take up to eight round trips. Allow time for nine.
        let longest = OPEN_TIMEOUT
            .max(latency.unwrap_or_default() * 9)
            .max(self.first_timeout());
        let open = |timeout| Connection::open(&self.endpoints, &self.topics, timeout);
        // If the first attempt is slow, start a second one, because the first may have begun during
        // an outage. Keep the first running too, because the server may just be slow.
        let second = async {
            sleep(longest).await;
            open(longest).await
        };
        let connection = tokio::select! {
            biased;
            connection = open(longest * 2) => connection,
            connection = second => connection,
        }?;
        let prepare = async {
            if !self.has_connected.swap(true, Ordering::Relaxed) {
                warn_of_pooler_settings(&connection).await?;
            }
            self.prepare(&connection).await
        };
        match timeout(longest * 2, prepare).await {
            Ok(Ok(())) => Ok(connection),
            Ok(Err(failure)) => Err(connection.explain(failure)),
            Err(_) => {
                connection.abandon(1);
                Err(no_reply(Applied::No))
            }
        }
    }

    async fn prepare(&self, connection: &Connection) -> BackendResult<()> {
        let namespace = self.namespace.as_deref();
        let begin = || {
            join3(
                schema::CURRENT.is_installed(connection),
                connection.run(Batch::new(vec![Request::Register { namespace }.into()])),
                connection.prepare(),
            )
        };
        if connection.had_schema {
            let (is_current, registered, prepared) = begin().await;
            if is_current? {
                return registered.and(prepared);
            }
        }
        if namespace.is_none() {
            return Err(BackendError::permanent(
                "the `distributed_lock` schema is missing, or is too old for this CLI; check the database in the URL, \
                 or use the CLI version that matches your services",
            ));
        }
        schema::CURRENT.install(connection).await?;
        let (_, registered, prepared) = begin().await;
        registered.and(prepared)
    }

    /// Opens a connection to replace `stalled`. Does not return while the server is still running a
    /// request from `stalled`.
    pub(super) async fn replacement(&self, stalled: &Connection) -> Connection {
        let mut delays = JitteredBackoff::new(PROBE_BACKOFF.0, PROBE_BACKOFF.1);
        loop {
            if let Ok(connection) = self.connect().await {
                // Abandon `stalled` only after two checks find its statement not running. A busy
                // server may start the statement just after the first check.
                let mut was_idle = false;
                while let Ok(Ok(is_slow)) = timeout(OPEN_TIMEOUT, connection.is_server_slow(stalled)).await {
                    sleep(if is_slow { STALL_TIMEOUT.1 } else { STALL_GRACE }).await;
                    if was_idle && !is_slow {
                        return connection;
                    }
                    was_idle = !is_slow;
                }
            }
            sleep(delays.next()).await;
        }
    }
}

async fn warn_of_pooler_settings(connection: &Connection) -> BackendResult<()> {
    if connection.is_serializable {
        tracing::warn!(
            "PostgreSQL is behind a pooler and its default isolation level is SERIALIZABLE, so lock requests can \
             make the application's transactions fail with 40001; give the lock manager its own role, and run \
             `ALTER ROLE … SET default_transaction_isolation = 'read committed'`"
        );
    }
    if connection.reads_from_standby_after_write().await? {
        tracing::warn!(
            "a load balancer sends the reads of tied transactions to a PostgreSQL standby, so they can lose updates; \
             in Pgpool-II, set `disable_load_balance_on_write = transaction`, or send this database to the primary \
             with `database_redirect_preference_list`"
        );
    }
    Ok(())
}
