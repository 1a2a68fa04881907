//! `MySqlStore`: each method of `LockStore` as one request.
//!
//! MySQL has no `RETURNING`, and a trigger changes the insert id of a reply. So a write is judged
//! by its number of rows, or by reading the row in the same message.
//!
//! Assignments run from left to right, and each sees the result of those before it.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lock_runtime::Fence;
use lock_runtime::store::{LockRecord, LockStore, Ownership, Page, StoreError};
use sqlx::mysql::MySqlRow;
use tokio::time::timeout;

use crate::connection::{Connection, column};
use crate::error::no_reply;
use crate::pool::{Class, Pool, Reply};
use crate::sql::{CLOCK, LOCKS, STATE, VALUES, expiry, literal};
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

/// The outcome of a write to the row of a lock.
struct Written {
    /// What an `UPDATE` that names the owner token has found.
    ownership: Ownership,
    /// The fencing token, if the row now has the owner token.
    fence: Option<Fence>,
}

impl MySqlStore {
    /// Checks the server, and creates the tables if they are missing. The store may outlive the
    /// tokio runtime that calls this.
    ///
    /// The URL is `mysql://user:password@host:port/database`. It may have the parameters
    /// `ssl-mode`, `ssl-ca`, `ssl-cert`, `ssl-key`, `socket` and `check_durability`.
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
    /// - the port is the one on which MySQL Router splits reads and writes;
    /// - the tables need a newer version of this crate;
    /// - the server has `binlog_format=STATEMENT`, or is one of several primaries of a group;
    /// - the server is a Galera node, or has `innodb_flush_log_at_trx_commit` at 0 or 2, unless the
    ///   URL has `?check_durability=false`. The manager's builder comes too late to turn this off.
    ///
    /// It is not permanent if the server is read-only or unreachable, or takes more than 15 s.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the next call creates the remaining tables.
    pub async fn connect(url: &str) -> Result<Self, StoreError> {
        let options = options::parse(url)?;
        let prepare = async {
            let mut connection = Connection::open(&options.driver).await?;
            if options.check_durability {
                connection.check_durability()?;
            }
            schema::prepare(&mut connection).await?;
            connection.warn_without_tls().await?;
            let sweeper = Sweeper::new(&mut connection).await?;
            // This socket belongs to the caller's runtime, which may block and delay a renewal.
            connection.close().await;
            Ok(sweeper)
        };
        Ok(Self {
            sweeper: timeout(CONNECT_TIMEOUT, prepare)
                .await
                .unwrap_or_else(|_| Err(no_reply()))?,
            pool: Pool::new(options.driver),
        })
    }

    async fn send(&self, statements: &[String]) -> Result<Reply, StoreError> {
        self.sweeper.keep_running(&self.pool);
        self.pool.send(Class::Other, statements).await
    }

    async fn select(&self, statement: String) -> Result<Vec<MySqlRow>, StoreError> {
        let mut rows = self.send(&[statement, select_clock()]).await?.rows;
        rows.pop();
        Ok(rows)
    }

    /// Runs `statement`, and then reads the row of the lock. `key` and `token` are literals.
    async fn write(&self, class: Class, key: &str, token: &str, statement: String) -> Result<Written, StoreError> {
        self.sweeper.keep_running(&self.pool);
        // The aggregates give a row even if the lock has none.
        let read = format!(
            "SELECT MAX(IF(token = {token}, fence, NULL)), MAX(IF(token <> {token}, expires, NULL)), {CLOCK}
             FROM {LOCKS} WHERE name = {key}"
        );
        let reply = self.pool.write(class, key, &[statement, read]).await?;
        let row = reply.rows.first().ok_or_else(no_reply)?;
        let ownership = if reply.affected.first() == Some(&1) {
            Ownership::Held
        } else if column::<Option<i64>>(row, 1)? > Some(column(row, 2)?) {
            Ownership::Taken
        } else {
            Ownership::Missing
        };
        let fence = column::<Option<u64>>(row, 0)?.map(Fence::new);
        Ok(Written { ownership, fence })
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
        self.select(statement).await?.into_iter().map(read).collect()
    }
}

impl LockStore for MySqlStore {
    async fn try_acquire(&self, key: &str, token: &str, ttl: Duration) -> Result<Option<Fence>, StoreError> {
        let (key, token, expiry) = (literal(key), literal(token), expiry(ttl));
        // Fencing tokens come from the clock, because a counter would go back in a failover.
        let statement = format!(
            "INSERT INTO {LOCKS} (name, token, fence, expires)
             VALUES ({key}, {token}, GREATEST({CLOCK}, COALESCE((SELECT least_fence FROM {STATE}), 0)), {expiry})
             ON DUPLICATE KEY UPDATE
               token = IF(token IS NULL OR expires <= {CLOCK}, {token}, token),
               fence = IF(token = {token}, GREATEST(fence + 1, {CLOCK}), fence),
               expires = IF(token = {token}, {expiry}, expires)"
        );
        Ok(self.write(Class::Other, &key, &token, statement).await?.fence)
    }

    async fn renew(&self, key: &str, token: &str, ttl: Duration) -> Result<Ownership, StoreError> {
        let (key, token, expiry) = (literal(key), literal(token), expiry(ttl));
        let statement = format!("UPDATE {LOCKS} SET expires = {expiry} WHERE name = {key} AND token = {token}");
        Ok(self.write(Class::Renewal, &key, &token, statement).await?.ownership)
    }

    async fn release(&self, key: &str, token: &str) -> Result<Ownership, StoreError> {
        let (key, token) = (literal(key), literal(token));
        let statement =
            format!("UPDATE {LOCKS} SET expires = {CLOCK}, token = NULL WHERE name = {key} AND token = {token}");
        Ok(self.write(Class::Other, &key, &token, statement).await?.ownership)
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
        Ok(Page::new(held, cursor))
    }

    async fn get(&self, key: &str) -> Result<Option<String>, StoreError> {
        let key = literal(key);
        let statement = format!("SELECT value FROM {VALUES} WHERE name = {key} AND expires > {CLOCK}");
        self.select(statement)
            .await?
            .first()
            .map(|row| column(row, 0))
            .transpose()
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
        // Each of these statements affects exactly one row if it sets the value. sqlx asks the
        // server to count a row that matches, even if it stays the same.
        let mut statements = match old.map(literal) {
            Some(old) => vec![format!(
                "UPDATE {VALUES} SET value = {value}, expires = {expiry}
                 WHERE name = {key} AND value = {old} AND expires > {CLOCK}"
            )],
            // An unchanged duplicate would count as one row, like an insert. `+ 1` makes it two.
            // The variable keeps a large value from being sent twice.
            None => vec![
                format!("SET @value = {value}"),
                format!(
                    "UPDATE {VALUES} SET value = @value, expires = {expiry} WHERE name = {key} AND expires <= {CLOCK}"
                ),
                format!(
                    "INSERT INTO {VALUES} (name, value, expires) VALUES ({key}, @value, {expiry})
                     ON DUPLICATE KEY UPDATE expires = expires + 1"
                ),
            ],
        };
        statements.push(select_clock());
        let mut affected = self.send(&statements).await?.affected;
        affected.pop();
        Ok(affected.contains(&1))
    }

    async fn now(&self) -> Result<SystemTime, StoreError> {
        let reply = self.send(&[select_clock()]).await?;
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

fn select_clock() -> String {
    format!("SELECT {CLOCK}")
}
