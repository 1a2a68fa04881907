//! Deletes the rows of free locks and expired values.
//!
//! A release cannot delete its row. An acquire computes the fencing token for a new row before it
//! waits for the old one, so it could get a smaller token than the holder before it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::store::StoreError;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::connection::{Connection, column};
use crate::error::{explain, no_reply};
use crate::pool::{Class, Pool, lock};
use crate::schema::VERSION;
use crate::sql::{CLOCK, LOCKS, STATE, VALUES, literal};

/// How long an unused row stays. This is much longer than a statement may wait for a row.
const GRACE: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(60);
/// The most rows that one statement deletes. Their keys are blocked while it runs.
const BATCH: usize = 500;

pub(crate) struct Sweeper {
    /// How long the task waits before its first sweep.
    delay: Duration,
    /// `None` until the store's first request.
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Sweeper {
    /// If there is work, the task will begin with it, because the process may end within a minute.
    /// This only reads, so that a server whose commits stall gets no session for each `connect`.
    pub(crate) async fn new(connection: &mut Connection) -> Result<Self, StoreError> {
        let rows = connection.run(select_old(1).join(";")).await.map_err(explain)?;
        Ok(Self {
            delay: if rows.len() > 1 { Duration::ZERO } else { INTERVAL },
            task: Mutex::default(),
        })
    }

    /// Starts the task on the current runtime, unless it runs.
    pub(crate) fn keep_running(&self, pool: &Arc<Pool>) {
        let mut task = lock(&self.task);
        if task.as_ref().is_none_or(JoinHandle::is_finished) {
            *task = Some(tokio::spawn(sweep_forever(Arc::clone(pool), self.delay)));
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

async fn sweep_forever(pool: Arc<Pool>, delay: Duration) {
    sleep(delay).await;
    loop {
        while delete_batch(&pool).await.inspect_err(warn).unwrap_or(false) {}
        sleep(INTERVAL).await;
    }
}

/// Selects the names of old locks and values, each with whether it is a lock, and then the time
/// before which a row is old.
fn select_old(limit: usize) -> [String; 4] {
    [
        format!("SET @cut = {CLOCK} - {}", GRACE.as_micros()),
        format!("SELECT name, TRUE FROM {LOCKS} WHERE expires < @cut AND fence < @cut LIMIT {limit}"),
        format!("SELECT name, FALSE FROM {VALUES} WHERE expires < @cut LIMIT {limit}"),
        "SELECT @cut".to_owned(),
    ]
}

/// Returns true if there may be more to delete. It selects the names first, because a `DELETE` that
/// searches would lock rows that are in use.
async fn delete_batch(pool: &Arc<Pool>) -> Result<bool, StoreError> {
    let mut rows = pool.send(Class::Sweep, &select_old(BATCH)).await?.rows;
    let cut: i64 = column(&rows.pop().ok_or_else(no_reply)?, 0)?;
    let (mut locks, mut values) = (Vec::new(), Vec::new());
    for row in rows {
        let names = if column(&row, 1)? { &mut locks } else { &mut values };
        names.push(literal(column::<&[u8]>(&row, 0)?));
    }
    // The conditions are checked again, because a key may have been used in the meantime.
    let mut delete = Vec::new();
    if !locks.is_empty() {
        // `least_fence` keeps a deleted key's fencing tokens in order if the clock is set back. Its
        // row is missing if the tables were emptied.
        delete.push(format!(
            "INSERT INTO {STATE} (id, version, oldest_client, least_fence)
             VALUES (1, {VERSION}, {VERSION}, GREATEST({cut}, {CLOCK} - {}))
             ON DUPLICATE KEY UPDATE least_fence = GREATEST(least_fence, {cut})",
            GRACE.as_micros()
        ));
        delete.push(format!(
            "DELETE FROM {LOCKS} WHERE name IN ({}) AND expires < LEAST({cut}, {CLOCK}) AND fence < {cut}",
            locks.join(",")
        ));
    }
    if !values.is_empty() {
        delete.push(format!(
            "DELETE FROM {VALUES} WHERE name IN ({}) AND expires < {CLOCK}",
            values.join(",")
        ));
    }
    if !delete.is_empty() {
        pool.send(Class::Sweep, &delete).await?;
    }
    Ok(locks.len() == BATCH || values.len() == BATCH)
}

fn warn(error: &StoreError) {
    tracing::warn!(%error, "old rows of the lock tables were not deleted; the next attempt is in a minute");
}
