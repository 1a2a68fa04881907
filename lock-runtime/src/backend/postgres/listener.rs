//! The connection that receives notifications from other processes (`LISTEN`). A manager opens at
//! most one, because PostgreSQL wakes every listening connection of the database for each
//! notification.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::batcher::Connector;
use super::connection::{Connection, OPEN_TIMEOUT};
use super::error::{classify, no_reply};
use crate::backend::{Applied, BackendResult};
use crate::background::backoff::JitteredBackoff;

const RECONNECT_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Receives notifications until the future is dropped.
pub(super) async fn run(connector: Arc<Connector>) {
    loop {
        let Some(mut connection) = connect(&connector).await else {
            tracing::info!(
                "PostgreSQL is behind a pooler, so waiting calls poll for the lock; to avoid polling, set \
                 `notifications_url` to a URL that bypasses the pooler"
            );
            return;
        };
        connector.topics.set_listening(true);
        loop {
            // Ping only when a subscriber polls anyway, so that a serverless database can sleep.
            let ping_is_due = async {
                sleep(PING_INTERVAL).await;
                connector.topics.used.notified().await;
            };
            tokio::select! {
                _ = &mut connection.driver => break,
                () = ping_is_due => {}
            }
            // Reconnect if the server has become read-only. A demoted primary may stay up, but
            // sends no more notifications.
            let is_read_only = connection.select("SELECT current_setting('transaction_read_only')::bool");
            if !matches!(timeout(OPEN_TIMEOUT, is_read_only).await, Ok(Ok(false))) {
                break;
            }
        }
        connector.topics.set_listening(false);
        sleep(RECONNECT_BACKOFF.0).await;
    }
}

/// Opens a connection and runs `LISTEN`, retrying until that succeeds. Returns `None` if there is
/// no `notifications_url` and the main URL leads to a connection pooler.
async fn connect(connector: &Connector) -> Option<Connection> {
    let mut delays = JitteredBackoff::new(RECONNECT_BACKOFF.0, RECONNECT_BACKOFF.1);
    // Warn once, and only if `notifications_url` is set (`connector.direct`). Otherwise the
    // listener uses the main URL, whose failures the other connections already report.
    let mut must_warn = connector.direct.is_some();
    loop {
        connector.topics.until_subscribed().await;
        let attempt = timeout(OPEN_TIMEOUT * 3, listen(connector)).await;
        match attempt.unwrap_or_else(|_| Err(no_reply(Applied::No))) {
            Ok(connection) => return connection,
            Err(failure) if std::mem::take(&mut must_warn) => {
                tracing::warn!(
                    reason = failure.reason,
                    "could not connect to `notifications_url`, so waiting calls poll for the lock"
                );
            }
            Err(_) => {}
        }
        sleep(delays.next()).await;
    }
}

async fn listen(connector: &Connector) -> BackendResult<Option<Connection>> {
    let endpoints = connector.direct.as_ref().unwrap_or(&connector.endpoints);
    let connection = Connection::open(endpoints, &connector.topics, OPEN_TIMEOUT * 2).await?;
    // Do not listen if the connection goes through a pooler and the user has set no
    // `notifications_url` (`direct`). A pooler accepts LISTEN, but then lends the server connection
    // to other clients, so the notifications would not arrive here.
    if connector.direct.is_none() && connection.is_pooled {
        return Ok(None);
    }
    let listening = connection.client.batch_execute("LISTEN distributed_lock").await;
    listening.map_err(classify)?;
    Ok(Some(connection))
}
