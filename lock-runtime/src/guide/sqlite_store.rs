//! A `LockStore` in a SQLite file, which the processes of one machine share.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lock_runtime::Fence;
use lock_runtime::store::{LockRecord, LockStore, Ownership, Page, StoreError};
use rusqlite::{Connection, ErrorCode, OptionalExtension, Transaction, TransactionBehavior};
use tokio::sync::Mutex;

/// AUTOINCREMENT never reuses a number, even after its row is deleted. So `fence` is a fencing
/// token that increases across all keys.
const SCHEMA: &str = "
    PRAGMA synchronous = FULL; -- a power failure must not undo a grant
    CREATE TABLE IF NOT EXISTS locks (
        fence      INTEGER PRIMARY KEY AUTOINCREMENT,
        key        TEXT NOT NULL UNIQUE,
        token      TEXT NOT NULL,
        expires_at REAL NOT NULL -- Unix seconds
    );
    CREATE INDEX IF NOT EXISTS locks_by_expiry ON locks (expires_at);
    CREATE TABLE IF NOT EXISTS lock_values (key TEXT PRIMARY KEY, value TEXT NOT NULL, expires_at REAL NOT NULL);
    CREATE INDEX IF NOT EXISTS lock_values_by_expiry ON lock_values (expires_at);";

/// Locks in a SQLite database. It needs no `now`, because all its processes have the same clock.
pub struct SqliteStore(Arc<Mutex<Connection>>);

impl SqliteStore {
    /// Opens the database, and creates the tables if they are missing.
    pub fn open(path: impl AsRef<Path>) -> rusqlite::Result<Self> {
        let connection = Connection::open(path)?;
        // Retry often. SQLite's default handler sleeps up to 100 ms, so other processes could
        // starve this one.
        connection.busy_handler(Some(|attempts| {
            std::thread::sleep(Duration::from_micros(500));
            attempts < 8_000
        }))?;
        connection.execute_batch(SCHEMA)?;
        Ok(Self(Arc::new(Mutex::new(connection))))
    }

    /// Runs `work` atomically, after deleting the locks and values that have expired.
    async fn transaction<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let mut connection = Arc::clone(&self.0).lock_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            tx.execute("DELETE FROM locks WHERE expires_at < unixepoch('subsec')", [])?;
            tx.execute("DELETE FROM lock_values WHERE expires_at < unixepoch('subsec')", [])?;
            let output = work(&tx)?;
            tx.commit().map(|()| output)
        });
        task.await
            .map_err(StoreError::retryable)?
            .map_err(|error| match error.sqlite_error_code() {
                // `Unknown` is SQLITE_ERROR, such as a missing table.
                Some(ErrorCode::Unknown | ErrorCode::ReadOnly) => StoreError::permanent(error),
                Some(ErrorCode::DatabaseBusy | ErrorCode::DiskFull) => StoreError::new(error),
                _ => StoreError::retryable(error),
            })
    }
}

/// Returns whether `token` holds the lock `key`.
fn ownership(tx: &Transaction<'_>, key: &str, token: &str) -> rusqlite::Result<Ownership> {
    let is_own = tx.query_row("SELECT token = ?2 FROM locks WHERE key = ?1", (key, token), |row| {
        row.get(0)
    });
    Ok(match is_own.optional()? {
        Some(true) => Ownership::Held,
        Some(false) => Ownership::Taken,
        None => Ownership::Missing,
    })
}

fn value(tx: &Transaction<'_>, key: &str) -> rusqlite::Result<Option<String>> {
    let select = "SELECT value FROM lock_values WHERE key = ?1";
    tx.query_row(select, [key], |row| row.get(0)).optional()
}

impl LockStore for SqliteStore {
    async fn try_acquire(&self, key: &str, token: &str, ttl: Duration) -> Result<Option<Fence>, StoreError> {
        let key = key.to_owned();
        let token = token.to_owned();
        self.transaction(move |tx| {
            if ownership(tx, &key, &token)? == Ownership::Missing {
                let insert = "INSERT INTO locks VALUES (NULL, ?1, ?2, unixepoch('subsec') + ?3)";
                tx.execute(insert, (&key, &token, ttl.as_secs_f64()))?;
            }
            let select = "SELECT fence FROM locks WHERE key = ?1 AND token = ?2";
            let fence: Option<i64> = tx.query_row(select, (&key, &token), |row| row.get(0)).optional()?;
            Ok(fence.map(|fence| Fence::new(fence.unsigned_abs())))
        })
        .await
    }

    async fn renew(&self, key: &str, token: &str, ttl: Duration) -> Result<Ownership, StoreError> {
        let key = key.to_owned();
        let token = token.to_owned();
        self.transaction(move |tx| {
            let update = "UPDATE locks SET expires_at = unixepoch('subsec') + ?3 WHERE key = ?1 AND token = ?2";
            tx.execute(update, (&key, &token, ttl.as_secs_f64()))?;
            ownership(tx, &key, &token)
        })
        .await
    }

    async fn release(&self, key: &str, token: &str) -> Result<Ownership, StoreError> {
        let key = key.to_owned();
        let token = token.to_owned();
        self.transaction(move |tx| {
            let before = ownership(tx, &key, &token)?;
            tx.execute("DELETE FROM locks WHERE key = ?1 AND token = ?2", (&key, &token))?;
            Ok(before)
        })
        .await
    }

    async fn inspect(&self, key: &str) -> Result<Option<LockRecord>, StoreError> {
        let key = key.to_owned();
        self.transaction(move |tx| {
            let select = "SELECT token, max(0.0, expires_at - unixepoch('subsec')) FROM locks WHERE key = ?1";
            let row = tx.query_row(select, [key], |row| Ok((row.get::<_, String>(0)?, row.get(1)?)));
            Ok(row
                .optional()?
                .map(|(token, left)| LockRecord::new(token, Duration::from_secs_f64(left))))
        })
        .await
    }

    async fn get(&self, key: &str) -> Result<Option<String>, StoreError> {
        let key = key.to_owned();
        self.transaction(move |tx| value(tx, &key)).await
    }

    async fn compare_and_set(
        &self,
        key: &str,
        old: Option<&str>,
        new: Option<(&str, Duration)>,
    ) -> Result<bool, StoreError> {
        let key = key.to_owned();
        let old = old.map(str::to_owned);
        let new = new.map(|(text, ttl)| (text.to_owned(), ttl.as_secs_f64()));
        self.transaction(move |tx| {
            if value(tx, &key)? != old {
                return Ok(false);
            }
            let replace = "REPLACE INTO lock_values VALUES (?1, ?2, unixepoch('subsec') + ?3)";
            match new {
                Some((text, ttl)) => tx.execute(replace, (key, text, ttl))?,
                None => tx.execute("DELETE FROM lock_values WHERE key = ?1", [key])?,
            };
            Ok(true)
        })
        .await
    }

    /// The cursor is the first key of the page.
    async fn list(&self, prefix: &str, cursor: Option<&str>) -> Result<Page, StoreError> {
        let from = cursor.unwrap_or(prefix).to_owned();
        let prefix = prefix.to_owned();
        self.transaction(move |tx| {
            let select = "SELECT key, token, max(0.0, expires_at - unixepoch('subsec')) FROM locks
                          WHERE key >= ?1 ORDER BY key";
            let mut select = tx.prepare(select)?;
            let mut locks = Vec::new();
            for row in select.query_map([from], |row| row.try_into())? {
                let (key, token, left): (String, String, f64) = row?;
                if !key.starts_with(&prefix) {
                    break;
                }
                if locks.len() == 200 {
                    return Ok(Page::new(locks, Some(key)));
                }
                locks.push((key, LockRecord::new(token, Duration::from_secs_f64(left))));
            }
            Ok(Page::new(locks, None))
        })
        .await
    }

    fn orders_fences_across_keys(&self) -> bool {
        true
    }
}
