//! Deletes the rows of free locks and expired values.
//!
//! A release cannot delete its row. An acquire computes the fencing token for a new row before it
//! waits for the old one, so it could get a smaller token than the holder before it.

use std::sync::Mutex;
use std::time::Duration;

use lock_runtime::store::StoreError;
use sqlx::mysql::MySqlConnectOptions;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::connection::Connection;
use crate::error::{explain, no_reply};
use crate::pool::lock;
use crate::sql::{CLOCK, LOCKS, STATE, VALUES, column, literal};

/// How long an unused row stays. This is much longer than a statement may wait for a row.
const GRACE: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(60);
/// The most rows that one statement deletes. Their keys are blocked while it runs.
const BATCH: usize = 500;

pub(crate) struct Sweeper {
    options: MySqlConnectOptions,
    /// How long the task waits before its first sweep.
    delay: Duration,
    /// `None` until the store's first request.
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Sweeper {
    /// Deletes one batch at once, because the process may end before a task could do that.
    pub(crate) async fn new(options: MySqlConnectOptions, connection: &mut Connection) -> Self {
        let has_more = delete_batch(connection).await.inspect_err(warn).unwrap_or(false);
        Self {
            options,
            delay: if has_more { Duration::ZERO } else { INTERVAL },
            task: Mutex::default(),
        }
    }

    /// Starts the task on the current runtime, unless it runs.
    pub(crate) fn keep_running(&self) {
        let mut task = lock(&self.task);
        if task.as_ref().is_none_or(JoinHandle::is_finished) {
            *task = Some(tokio::spawn(sweep_forever(self.options.clone(), self.delay)));
        }
    }
}

impl Drop for Sweeper {
    fn drop(&mut self) {
        if let Some(task) = lock(&self.task).take() {
            task.abort();
        }
    }
}

async fn sweep_forever(options: MySqlConnectOptions, delay: Duration) {
    sleep(delay).await;
    loop {
        if let Err(error) = sweep(&options).await {
            warn(&error);
        }
        sleep(INTERVAL).await;
    }
}

async fn sweep(options: &MySqlConnectOptions) -> Result<(), StoreError> {
    let mut connection = timeout(INTERVAL, Connection::open(options))
        .await
        .map_err(|_| no_reply())??;
    while timeout(INTERVAL, delete_batch(&mut connection))
        .await
        .map_err(|_| no_reply())??
    {}
    connection.close().await;
    Ok(())
}

/// Returns true if there may be more to delete. It selects the names first, because a `DELETE` that
/// searches would lock rows that are in use.
async fn delete_batch(connection: &mut Connection) -> Result<bool, StoreError> {
    let select = format!(
        "SET @cut = {CLOCK} - {};
         SELECT name, TRUE FROM {LOCKS} WHERE expires < @cut AND fence < @cut LIMIT {BATCH};
         SELECT name, FALSE FROM {VALUES} WHERE expires < @cut LIMIT {BATCH}",
        GRACE.as_micros()
    );
    let (mut locks, mut values) = (Vec::new(), Vec::new());
    for row in connection.run(select).await.map_err(explain)? {
        let names = if column(&row, 1)? { &mut locks } else { &mut values };
        names.push(literal(column::<&[u8]>(&row, 0)?));
    }
    // The conditions are checked again, because a key may have been used in the meantime.
    let mut delete = String::new();
    if !locks.is_empty() {
        // `least_fence` keeps a deleted key's fencing tokens in order if the clock is set back.
        delete += &format!(
            "UPDATE {STATE} SET least_fence = GREATEST(least_fence, @cut);
             DELETE FROM {LOCKS} WHERE name IN ({}) AND expires < LEAST(@cut, {CLOCK}) AND fence < @cut;",
            locks.join(",")
        );
    }
    if !values.is_empty() {
        delete += &format!(
            "DELETE FROM {VALUES} WHERE name IN ({}) AND expires < {CLOCK}",
            values.join(",")
        );
    }
    if !delete.is_empty() {
        connection.run(delete).await.map_err(explain)?;
    }
    Ok(locks.len() == BATCH || values.len() == BATCH)
}

fn warn(error: &StoreError) {
    tracing::warn!(%error, "old rows of the lock tables were not deleted; the next attempt is in a minute");
}
