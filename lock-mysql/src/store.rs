//! `MySqlStore`: each method of `LockStore` as one statement.
//!
//! MySQL has no `RETURNING`, so a write passes its answer to `LAST_INSERT_ID`, which puts it into
//! the reply. Assignments run from left to right, and each sees the result of those before it.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lock_runtime::Fence;
use lock_runtime::store::{LockRecord, LockStore, Ownership, Page, StoreError};
use tokio::time::timeout;

use crate::connection::Connection;
use crate::error::no_reply;
use crate::pool::{Class, Pool, Reply};
use crate::sql::{CLOCK, LOCKS, START, STATE, VALUES, column, expiry, literal};
use crate::sweep::Sweeper;
use crate::{options, schema};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const PAGE_LEN: usize = 500;

/// A [`LockStore`] in a database of MySQL or MariaDB. It opens up to 16 connections of its own, as
/// it needs them. The [crate's documentation](crate) has examples, and says what the server needs.
pub struct MySqlStore {
    pool: Arc<Pool>,
    sweeper: Sweeper,
}

impl MySqlStore {
    /// Checks the server, and creates the tables if they are missing. The store may outlive the
    /// tokio runtime that calls this.
    ///
    /// The URL is `mysql://user:password@host:port/database`. It may have the parameters
    /// `ssl-mode`, `ssl-ca`, `ssl-cert`, `ssl-key` and `socket`.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let store = lock_mysql::MySqlStore::connect("mysql://shop:secret@db/shop").await?;
    /// let locks = lock_runtime::LockManager::builder().store(store).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// No error contains the password. The error [is permanent](StoreError::is_permanent) if:
    ///
    /// - the URL, the login or the database is wrong;
    /// - the user may not create or change the tables of [`SCHEMA`](crate::SCHEMA);
    /// - the tables need a newer version of this crate;
    /// - the server has `binlog_format=STATEMENT`, or is one of several primaries of a group.
    ///
    /// It is not permanent if the server is read-only or unreachable, or takes more than 15 s.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the next call creates the remaining tables.
    pub async fn connect(url: &str) -> Result<Self, StoreError> {
        let options = options::parse(url)?;
        let prepare = async {
            let mut connection = Connection::open(&options).await?;
            schema::prepare(&mut connection).await?;
            connection.warn_of_risks().await?;
            let sweeper = Sweeper::new(options.clone(), &mut connection).await;
            // This socket belongs to the caller's runtime, which may block and delay a renewal.
            connection.close().await;
            Ok(sweeper)
        };
        Ok(Self {
            sweeper: timeout(CONNECT_TIMEOUT, prepare)
                .await
                .unwrap_or_else(|_| Err(no_reply()))?,
            pool: Pool::new(options),
        })
    }

    async fn send(&self, statement: String) -> Result<Reply, StoreError> {
        self.sweeper.keep_running();
        self.pool.send(Class::Other, statement).await
    }

    /// Returns the first page of the held locks that meet `condition`.
    async fn held(&self, condition: String) -> Result<Vec<(String, LockRecord)>, StoreError> {
        let statement = format!(
            "SELECT name, token, GREATEST(expires - {CLOCK}, 1) FROM {LOCKS}
             WHERE {condition} AND token IS NOT NULL AND expires > {CLOCK} ORDER BY name LIMIT {PAGE_LEN}"
        );
        let read = |row| {
            let record = LockRecord::new(column::<&str>(&row, 1)?, Duration::from_micros(column(&row, 2)?));
            Ok((column(&row, 0)?, record))
        };
        self.send(statement).await?.rows.into_iter().map(read).collect()
    }
}

impl LockStore for MySqlStore {
    async fn try_acquire(&self, key: &str, token: &str, ttl: Duration) -> Result<Option<Fence>, StoreError> {
        let (key, token, expiry) = (literal(key), literal(token), expiry(ttl));
        // Fencing tokens come from the clock, because a counter would go back in a failover.
        let statement = format!(
            "INSERT INTO {LOCKS} (name, token, fence, expires)
             VALUES ({key}, {token}, LAST_INSERT_ID(GREATEST({CLOCK}, (SELECT least_fence FROM {STATE}))), {expiry})
             ON DUPLICATE KEY UPDATE
               token = IF(token IS NULL OR expires <= {CLOCK}, {token}, token),
               fence = IF(token = {token}, LAST_INSERT_ID(GREATEST(fence + 1, {CLOCK})), fence + LAST_INSERT_ID(0)),
               expires = IF(token = {token}, {expiry}, expires)"
        );
        self.sweeper.keep_running();
        let fence = self
            .pool
            .write(Class::Other, &key, statement)
            .await?
            .result
            .last_insert_id();
        Ok((fence != 0).then(|| Fence::new(fence)))
    }

    async fn renew(&self, key: &str, token: &str, ttl: Duration) -> Result<Ownership, StoreError> {
        let (key, is_holder, expiry) = (literal(key), is_holder(token), expiry(ttl));
        let statement = format!("UPDATE {LOCKS} SET expires = IF({is_holder}, {expiry}, expires) WHERE name = {key}");
        self.pool.write(Class::Renewal, &key, statement).await.map(ownership)
    }

    async fn release(&self, key: &str, token: &str) -> Result<Ownership, StoreError> {
        let (key, is_holder, token) = (literal(key), is_holder(token), literal(token));
        let statement = format!(
            "UPDATE {LOCKS} SET expires = IF({is_holder}, {CLOCK}, expires), token = NULLIF(token, {token})
             WHERE name = {key}"
        );
        self.pool.write(Class::Other, &key, statement).await.map(ownership)
    }

    async fn inspect(&self, key: &str) -> Result<Option<LockRecord>, StoreError> {
        let mut held = self.held(format!("name = {}", literal(key))).await?;
        Ok(held.pop().map(|(_, record)| record))
    }

    async fn list(&self, prefix: &str, cursor: Option<&str>) -> Result<Page, StoreError> {
        // UTF-8 never contains the byte 255.
        let end = literal([prefix.as_bytes(), &[255]].concat());
        let mut condition = format!("name >= {} AND name < {end}", literal(prefix));
        if let Some(cursor) = cursor {
            condition += &format!(" AND name > {}", literal(cursor));
        }
        let held = self.held(condition).await?;
        let cursor = held.get(PAGE_LEN - 1).map(|(name, _)| name.clone());
        Ok((held, cursor))
    }

    async fn get(&self, key: &str) -> Result<Option<String>, StoreError> {
        let key = literal(key);
        let statement = format!("SELECT value FROM {VALUES} WHERE name = {key} AND expires > {CLOCK}");
        let reply = self.send(statement).await?;
        reply.rows.first().map(|row| column(row, 0)).transpose()
    }

    async fn compare_and_set(
        &self,
        key: &str,
        old: Option<&str>,
        new: Option<(&str, Duration)>,
    ) -> Result<bool, StoreError> {
        let (value, expiry) = match (old, new) {
            (_, Some((value, ttl))) => (literal(value), expiry(ttl)),
            // The sweep deletes the row. Inserts that wait for a deleted row deadlock each other.
            (Some(_), None) => (literal(""), "0".to_owned()),
            (None, None) => return Ok(self.get(key).await?.is_none()),
        };
        let key = literal(key);
        let statement = match old.map(literal) {
            Some(old) => format!(
                "UPDATE {VALUES} SET value = {value}, expires = {expiry}
                 WHERE name = {key} AND value = {old} AND expires > {CLOCK}"
            ),
            None => format!(
                "INSERT INTO {VALUES} (name, value, expires) VALUES ({key}, {value}, IF(LAST_INSERT_ID(1), {expiry}, 0))
                 ON DUPLICATE KEY UPDATE
                   value = IF(expires <= {START}, VALUES(value), value),
                   expires = IF(LAST_INSERT_ID(expires <= {START}), {expiry}, expires)"
            ),
        };
        let result = self.send(statement).await?.result;
        // sqlx asks the server to count a row that matches, even if it stays the same.
        Ok(if old.is_some() {
            result.rows_affected() == 1
        } else {
            result.last_insert_id() == 1
        })
    }

    async fn now(&self) -> Result<SystemTime, StoreError> {
        let reply = self.send(format!("SELECT {CLOCK}")).await?;
        let row = reply.rows.first().ok_or_else(no_reply)?;
        Ok(UNIX_EPOCH + Duration::from_micros(column(row, 0)?))
    }

    fn orders_fences_across_keys(&self) -> bool {
        true
    }
}

/// Leaves out the options, which contain the password.
impl fmt::Debug for MySqlStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MySqlStore").finish_non_exhaustive()
    }
}

/// Returns a condition that also puts the answer for [`ownership`] into the reply.
fn is_holder(token: &str) -> String {
    let token = literal(token);
    format!("LAST_INSERT_ID(IF(token = {token}, 1, IF(token IS NOT NULL AND expires > {CLOCK}, 2, 0))) = 1")
}

fn ownership(reply: Reply) -> Ownership {
    match reply.result.last_insert_id() {
        1 => Ownership::Held,
        2 => Ownership::Taken,
        _ => Ownership::Missing,
    }
}
