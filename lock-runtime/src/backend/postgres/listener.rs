//! Receives the notifications of other processes (`LISTEN`). One session of a manager does that,
//! because PostgreSQL wakes every listening session of the database for each notification.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{sleep, timeout};

use super::connection::{Connection, OPEN_TIMEOUT};
use super::connector::Connector;
use super::endpoint::Endpoint;
use super::error::{classify, no_reply};
use super::lock_requests::Request;
use super::pool::{Kind, Pool};
use crate::backend::{Applied, BackendResult};
use crate::background::backoff::JitteredBackoff;

const RECONNECT_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Receives notifications until the future is dropped.
pub(super) async fn run(connector: Arc<Connector>, pool: Arc<Pool>) {
    loop {
        let mut delays = JitteredBackoff::new(RECONNECT_BACKOFF.0, RECONNECT_BACKOFF.1);
        // Other requests report the failures of the main URL.
        let mut must_warn = connector.direct.is_some();
        while let Err(failure) = listen(&connector, &pool).await {
            if std::mem::take(&mut must_warn) {
                tracing::warn!(
                    reason = failure.reason,
                    "could not connect to `notifications_url`, so waiting calls poll for the lock"
                );
            }
            sleep(delays.next()).await;
        }
        connector.topics.set_listening(false);
        sleep(RECONNECT_BACKOFF.0).await;
    }
}

/// Listens until the session ends. Returns an error if it could not begin.
async fn listen(connector: &Connector, pool: &Pool) -> BackendResult<()> {
    connector.topics.until_subscribed().await;
    if let Some(endpoints) = &connector.direct {
        return listen_directly(connector, endpoints).await;
    }
    // The server notifies a session only between its statements, and renewals wait for nobody.
    pool.connect(Kind::Renewal, OPEN_TIMEOUT * 3).await?;
    let mut session = pool.renewal_session.subscribe();
    let connection = session.borrow().upgrade().ok_or_else(|| no_reply(Applied::No))?;
    // A pooler accepts LISTEN, but then lends the server's session to other clients.
    if connection.is_pooled {
        tracing::info!(
            "PostgreSQL is behind a pooler, so waiting calls poll for the lock; to avoid polling, set \
             `notifications_url` to a URL that bypasses the pooler"
        );
        drop(connection);
        return std::future::pending().await;
    }
    // If the session is dead or read-only, the pool then replaces it.
    let namespace = connector.namespace.as_deref();
    let ping = || drop(pool.send(Kind::Renewal, Request::Register { namespace }.into(), OPEN_TIMEOUT));
    begin(connector, &connection).await.inspect_err(|_| ping())?;
    let listening = Arc::downgrade(&connection);
    drop(connection);
    loop {
        tokio::select! {
            _ = session.changed() => break,
            () = until_ping(connector) => ping(),
        }
    }
    if let Some(previous) = listening.upgrade() {
        // The first poll sends this. The session may be silent, so do not wait for the reply.
        drop(previous.client.batch_execute("UNLISTEN *").now_or_never());
    }
    Ok(())
}

async fn listen_directly(connector: &Connector, endpoints: &[Endpoint]) -> BackendResult<()> {
    let connection = Connection::open(endpoints, &connector.topics, OPEN_TIMEOUT * 2).await?;
    begin(connector, &connection).await?;
    while connection
        .closed
        .run_until_cancelled(until_ping(connector))
        .await
        .is_some()
    {
        // A demoted primary may stay up, but sends no more notifications.
        let is_read_only = connection.select("SELECT current_setting('transaction_read_only')::bool");
        if !matches!(timeout(OPEN_TIMEOUT, is_read_only).await, Ok(Ok(false))) {
            break;
        }
    }
    Ok(())
}

async fn begin(connector: &Connector, connection: &Connection) -> BackendResult<()> {
    let reply = timeout(OPEN_TIMEOUT, connection.client.batch_execute("LISTEN distributed_lock")).await;
    reply.map_err(|_| no_reply(Applied::No))?.map_err(classify)?;
    connector.topics.set_listening(true);
    Ok(())
}

/// Pings only when a subscriber polls anyway, so that a serverless database can sleep.
async fn until_ping(connector: &Connector) {
    sleep(PING_INTERVAL).await;
    connector.topics.used.notified().await;
}
