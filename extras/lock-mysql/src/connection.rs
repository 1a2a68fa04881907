//! A connection whose session is set up, to a server that can keep locks.

use std::collections::HashMap;

use futures_util::stream::BoxStream;
use lock_runtime::store::StoreError;
use sqlx::mysql::{MySqlConnectOptions, MySqlQueryResult, MySqlRow};
use sqlx::{AssertSqlSafe, ConnectOptions, Connection as _, Decode, Either, Executor, MySql, MySqlConnection, Row};

use crate::error::{USE_ROW_FORMAT, USE_TLS, explain, explain_login, read_only};

/// - `READ COMMITTED` takes no gap locks, which would block neighbouring keys.
/// - Outside UTC, the clock is an hour off when summer time ends.
/// - The `sql_mode` forbids truncated keys, and turns off MariaDB's `SIMULTANEOUS_ASSIGNMENT`.
/// - The lock timeouts keep a blocked row from using up the connections.
/// - `wait_timeout` is longer than the pool keeps an idle connection.
///
/// Unlike `SELECT`, `SHOW` accepts variables that this server does not have.
const SET_UP: &str = "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED;
    SET NAMES utf8mb4, autocommit = 1, time_zone = '+00:00', sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION',
        sql_safe_updates = 0, innodb_lock_wait_timeout = 1, lock_wait_timeout = 1, wait_timeout = 3600;
    SHOW VARIABLES WHERE Variable_name IN ('read_only', 'innodb_read_only', 'log_bin', 'binlog_format', 'wsrep_on',
        'group_replication_group_name', 'group_replication_single_primary_mode', 'innodb_flush_log_at_trx_commit',
        'max_allowed_packet', 'version');
    SELECT 'id', CONNECTION_ID()";

/// The manager's builder has the same option, but it gets the store only after the check.
const ACCEPT_RISK: &str = "accept the risk with `?check_durability=false` in the MySQL URL";

pub(crate) struct Connection {
    inner: MySqlConnection,
    /// The server's variables at the time of the login, and the session's `id`.
    variables: HashMap<String, String>,
}

impl Connection {
    /// Checks the server each time, because the address may lead to another one after a failover.
    pub(crate) async fn open(options: &MySqlConnectOptions) -> Result<Self, StoreError> {
        // Since 0.9.1, sqlx keeps the certificates that it has read, until a TLS option is set.
        let options = &options.clone().ssl_mode(options.get_ssl_mode());
        let mut inner = options.connect().await.map_err(|error| explain_login(error, options))?;
        let mut variables = HashMap::new();
        for row in inner.fetch_all(SET_UP).await.map_err(explain)? {
            variables.insert(column(&row, 0)?, column::<Option<_>>(&row, 1)?.unwrap_or_default());
        }
        let connection = Self { inner, variables };
        connection.check()?;
        Ok(connection)
    }

    fn variable(&self, name: &str) -> &str {
        self.variables.get(name).map_or("", String::as_str)
    }

    fn is_on(&self, name: &str) -> bool {
        !matches!(self.variable(name), "" | "OFF")
    }

    fn check(&self) -> Result<(), StoreError> {
        if self.is_on("group_replication_group_name") && !self.is_on("group_replication_single_primary_mode") {
            return Err(StoreError::permanent(
                "MySQL uses Group Replication with several primaries, where locks are not safe; switch the group to \
                 single-primary mode",
            ));
        }
        // An administrator may write despite `read_only`, and would get locks on a replica.
        if self.is_on("read_only") || self.is_on("innodb_read_only") {
            return Err(read_only());
        }
        if self.is_on("log_bin") && self.variable("binlog_format") == "STATEMENT" {
            return Err(StoreError::permanent(format!(
                "MySQL cannot replicate locks with `binlog_format=STATEMENT`; {USE_ROW_FORMAT}"
            )));
        }
        Ok(())
    }

    /// Refuses a server that can lose a lock or a result that it has confirmed. Only the store's
    /// first connection is checked, so that a failover causes no refusal.
    pub(crate) fn check_durability(&self) -> Result<(), StoreError> {
        if self.is_on("wsrep_on") {
            return Err(StoreError::permanent(format!(
                "MySQL is a Galera node (`wsrep_on=ON`), and two nodes can grant the same lock; use a server without \
                 Galera, or send all clients to one node and {ACCEPT_RISK}"
            )));
        }
        if let flush @ ("0" | "2") = self.variable("innodb_flush_log_at_trx_commit") {
            return Err(StoreError::permanent(format!(
                "MySQL can forget locks and results in a crash (`innodb_flush_log_at_trx_commit={flush}`); run `SET \
                 GLOBAL innodb_flush_log_at_trx_commit = 1` and set it in the server's configuration, or {ACCEPT_RISK}"
            )));
        }
        Ok(())
    }

    /// Warns of a login that works now, but can fail later.
    pub(crate) async fn warn_without_tls(&mut self) -> Result<(), StoreError> {
        if !self.variable("version").contains("MariaDB") {
            let unencrypted = "SHOW STATUS WHERE Variable_name = 'Ssl_cipher' AND Value = ''";
            if !self.run(unencrypted.to_owned()).await.map_err(explain)?.is_empty() {
                tracing::warn!(
                    "without TLS, a login with MySQL's `caching_sha2_password` fails after the server restarts; \
                     {USE_TLS}"
                );
            }
        }
        Ok(())
    }

    /// Returns the id of the session in the server's process list.
    pub(crate) fn id(&self) -> u64 {
        self.variable("id").parse().unwrap_or_default()
    }

    /// Returns the ids of the other sessions that run a statement. Any user may see its own.
    pub(crate) async fn busy_sessions(&mut self) -> Result<Vec<u64>, StoreError> {
        let mut busy = Vec::new();
        for row in self.run("SHOW PROCESSLIST".to_owned()).await.map_err(explain)? {
            let (id, command) = (column::<u64>(&row, 0)?, column::<&str>(&row, 4)?);
            busy.extend((command != "Sleep" && id != self.id()).then_some(id));
        }
        Ok(busy)
    }

    /// Returns the length of the longest message. A longer one makes the server hang up.
    pub(crate) fn max_message_len(&self) -> usize {
        let packet = self.variable("max_allowed_packet").parse().unwrap_or(usize::MAX);
        // The packet also has a command byte, and must stay below the limit.
        packet.saturating_sub(2)
    }

    /// Sends statements in one message, and returns the rows of all of them.
    pub(crate) async fn run(&mut self, statements: String) -> sqlx::Result<Vec<MySqlRow>> {
        self.inner.fetch_all(AssertSqlSafe(statements)).await
    }

    /// Sends statements in one message, and yields the rows and then the result of each. The server
    /// commits each statement by itself, and stops at the first error.
    pub(crate) fn stream(
        &mut self,
        statements: String,
    ) -> BoxStream<'_, sqlx::Result<Either<MySqlQueryResult, MySqlRow>>> {
        self.inner.fetch_many(AssertSqlSafe(statements))
    }

    /// Unlike a drop, this leaves no warning in the server's log.
    pub(crate) async fn close(self) {
        // An error means that the connection is closed already.
        let _ = self.inner.close().await;
    }
}

/// Reads a column without sqlx's type check, which refuses to read a binary column as text.
pub(crate) fn column<'r, T: Decode<'r, MySql>>(row: &'r MySqlRow, index: usize) -> Result<T, StoreError> {
    row.try_get_unchecked(index).map_err(explain)
}
