//! One connection to the primary. It keeps no state on the server, so it works behind a pooler in transaction mode.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSqlOwned, Type};
use tokio_postgres::{AsyncMessage, Client, NoTls};
use tokio_util::task::AbortOnDropHandle;

use super::endpoint::Endpoint;
use super::error::{classify, no_reply, unreadable_reply, wrong_part};
use super::topics::Topics;
use crate::backend::{Applied, Failure, FailureKind};

/// The timeout for the stream, the login and the first reply. `connect` must answer within 5 s.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_millis(3_500);
const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(3);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns why the server cannot store locks, or NULL.
const CHECK_SERVER: &str = "SELECT CASE
    WHEN pg_is_in_recovery() THEN 'this PostgreSQL server is a standby; the URL must lead to the primary'
    WHEN current_setting('server_version_num')::int < 140000 THEN 'this PostgreSQL server is too old; use version 14 or later'
    WHEN getdatabaseencoding() NOT IN ('UTF8', 'SQL_ASCII') THEN 'this database cannot store every key; use one with the encoding UTF8'
    END";

/// A drop closes the connection.
pub(super) struct Connection {
    pub(super) client: Client,
    endpoint: Endpoint,
    topics: Arc<Topics>,
    /// The server has warned that a commit did not wait for its synchronous standby.
    is_unconfirmed: Arc<AtomicBool>,
    /// Reads and writes the stream. It ends when the connection breaks.
    pub(super) driver: AbortOnDropHandle<()>,
}

impl Connection {
    /// Connects to all endpoints, and returns the first one that is a primary.
    pub(super) async fn open(endpoints: &[Endpoint], topics: &Arc<Topics>) -> Result<Self, Failure> {
        let open = |endpoint| timeout(OPEN_TIMEOUT, Self::open_one(endpoint, topics));
        let mut attempts: FuturesUnordered<_> = endpoints.iter().map(open).collect();
        let mut reported = no_reply(Applied::No);
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(failure)) if !reported.kind.is_final() => reported = failure,
                Ok(Err(_)) | Err(_) => {}
            }
        }
        Err(reported)
    }

    async fn open_one(endpoint: &Endpoint, topics: &Arc<Topics>) -> Result<Self, Failure> {
        let mut config = endpoint.config.clone();
        if let Some(credentials) = &endpoint.credentials {
            let login = credentials.fetch(CREDENTIALS_TIMEOUT).await;
            let (user, password) = login.map_err(|error| Failure::transient(error.to_string()))?;
            config.user(user).password(password);
        }
        let connected = config.connect_raw(endpoint.open_stream().await?, NoTls).await;
        let (client, mut messages) = connected.map_err(classify).map_err(|mut failure| {
            // The function for credentials may know a newer password at the next attempt.
            if wrong_part(&failure).is_some() && endpoint.credentials.is_none() {
                failure.kind = FailureKind::Permanent;
            }
            failure
        })?;
        let is_unconfirmed = Arc::<AtomicBool>::default();
        let (warned, subscribers) = (Arc::clone(&is_unconfirmed), Arc::clone(topics));
        let driver = tokio::spawn(async move {
            // After an error, all requests of the client fail.
            while let Some(Ok(message)) = poll_fn(|context| messages.poll_message(context)).await {
                match message {
                    AsyncMessage::Notification(message) => {
                        subscribers.deliver(&serde_json::from_str(message.payload()).unwrap_or_default());
                    }
                    // The text depends on the server's language, and the code is that of all warnings.
                    AsyncMessage::Notice(notice)
                        if notice.routine() == Some("SyncRepWaitForLSN")
                            && *notice.code() != SqlState::SUCCESSFUL_COMPLETION =>
                    {
                        warned.store(true, Ordering::Release);
                    }
                    _ => {}
                }
            }
        });
        let connection = Self {
            client,
            endpoint: endpoint.clone(),
            topics: Arc::clone(topics),
            is_unconfirmed,
            driver: AbortOnDropHandle::new(driver),
        };
        match connection.select::<Option<String>>(CHECK_SERVER).await? {
            Some(reason) => Err(Failure::transient(reason)),
            None => Ok(connection),
        }
    }

    /// Runs a query that returns one value.
    pub(super) async fn select<T: FromSqlOwned>(&self, query: &str) -> Result<T, Failure> {
        let row = self.client.query_typed_one(query, &[]).await.map_err(classify)?;
        row.try_get(0).map_err(classify)
    }

    /// Runs requests in one transaction, and returns their replies.
    pub(super) async fn run(&self, requests: &[&str]) -> Result<Vec<Value>, Failure> {
        let batch = format!("[{}]", requests.join(","));
        let row = self
            .client
            .query_typed_one("CALL distributed_lock.run($1)", &[(&batch, Type::TEXT)])
            .await;
        if self.is_unconfirmed.swap(false, Ordering::Acquire) {
            let reason =
                "the synchronous standby of PostgreSQL has not confirmed the commit; check `pg_stat_replication`";
            return Err(Failure::new(FailureKind::Transient, Applied::Unknown, reason));
        }
        let row = row.map_err(classify)?;
        // The replies come first, and then the messages that the server has sent to all listeners.
        let parts = serde_json::from_str::<Vec<Value>>(row.try_get(0).map_err(classify)?);
        let mut parts = parts.map_err(|_| unreadable_reply())?.into_iter();
        let replies = parts.next();
        if !self.topics.is_listening() {
            parts.for_each(|message| self.topics.deliver(&message));
        }
        match replies {
            Some(Value::Array(replies)) if replies.len() == requests.len() => Ok(replies),
            _ => Err(unreadable_reply()),
        }
    }

    /// Returns true if there is a pooler between this client and the server. A pooler invents the process id of the login.
    pub(super) async fn is_pooled(&self) -> Result<bool, Failure> {
        let process: i32 = self.select("SELECT pg_backend_pid()").await?;
        Ok(self.cancel_request().await?.get(8..12) != Some(&process.to_be_bytes()))
    }

    /// The message `CancelRequest`: length, code, process id and key, 4 bytes each.
    async fn cancel_request(&self) -> Result<Vec<u8>, Failure> {
        let mut message = Vec::new();
        let stream = tokio::io::join(tokio::io::empty(), &mut message);
        self.client
            .cancel_token()
            .cancel_query_raw(stream, NoTls)
            .await
            .map_err(classify)?;
        Ok(message)
    }

    /// Cancels the running statement, and closes the connection. A server process that waits for a standby does not notice a
    /// closed connection, so without this, our retries would use up `max_connections`.
    pub(super) fn abandon(self) {
        tokio::spawn(timeout(CANCEL_TIMEOUT, async move {
            // After an error the server is out of reach, and nothing more can be done.
            let mut stream = self.endpoint.open_stream().await.ok()?;
            stream.write_all(&self.cancel_request().await.ok()?).await.ok()?;
            stream.flush().await.ok()?;
            // The server closes the stream when it has the request. Until then, a pooler needs both connections.
            stream.read_u8().await.ok()
        }));
    }
}
