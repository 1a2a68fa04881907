//! The annotated functions that become jobs.

use std::time::SystemTime;

use lock_runtime::jobs::Outcome;
use lock_runtime::{LockError, distributed_lock};

use super::log::Log;

#[derive(Debug)]
#[allow(dead_code, reason = "what is in them is printed by `Debug`")]
pub(crate) enum SoakError {
    Lock(LockError),
    Log(redis::RedisError),
    Poison,
}

impl From<LockError> for SoakError {
    fn from(error: LockError) -> Self {
        Self::Lock(error)
    }
}

impl From<redis::RedisError> for SoakError {
    fn from(error: redis::RedisError) -> Self {
        Self::Log(error)
    }
}

/// Every third job yields, so that other jobs run in the middle of it.
async fn work(number: u32) {
    if number.is_multiple_of(3) {
        tokio::task::yield_now().await;
    }
}

#[distributed_lock(
    key = "soak:<key>",
    ttl = "2s",
    on_conflict = "queue",
    retry_delay = "200ms",
    attempts = 1000
)]
pub(crate) async fn step(
    #[state] log: &Log,
    key: u32,
    number: u32,
    is_killed_once: bool,
) -> Result<Outcome<()>, SoakError> {
    log.started(key, number).await?;
    if is_killed_once && log.request_kill(key, number).await? {
        std::future::pending::<()>().await;
    }
    work(number).await;
    log.ended(key, number).await?;
    Ok(Outcome::Done(()))
}

/// Is enqueued for a later time, and records when it has started.
#[distributed_lock(
    key = "soak:<key>",
    ttl = "2s",
    on_conflict = "queue",
    retry_delay = "200ms",
    attempts = 1000
)]
pub(crate) async fn remind(#[state] log: &Log, key: u32, number: u32) -> Result<(), SoakError> {
    log.set_first_start(key, number, SystemTime::now()).await?;
    log.started(key, number).await?;
    work(number).await;
    Ok(log.ended(key, number).await?)
}

/// Always fails.
#[distributed_lock(
    key = "soak:<key>",
    ttl = "2s",
    on_conflict = "queue",
    retry_delay = "200ms",
    attempts = 3
)]
pub(crate) async fn fail(#[state] log: &Log, key: u32, number: u32, panics: bool) -> Result<Outcome<()>, SoakError> {
    log.started(key, number).await?;
    work(number).await;
    log.ended(key, number).await?;
    #[allow(clippy::panic, reason = "a body that panics is what this shows")]
    if panics {
        panic!("poison");
    }
    Err(SoakError::Poison)
}

/// Always crashes its worker.
#[distributed_lock(
    key = "soak:<key>",
    ttl = "2s",
    on_conflict = "queue",
    retry_delay = "200ms",
    attempts = 3
)]
pub(crate) async fn crash(#[state] log: &Log, key: u32, number: u32) -> Result<Outcome<()>, SoakError> {
    log.started(key, number).await?;
    std::process::abort()
}

/// Reads the version of an index's data, and a little later records that the index has it.
#[distributed_lock(
    key = "index:<index>",
    ttl = "2s",
    on_conflict = "queue",
    coalesce,
    retry_delay = "200ms",
    attempts = 1000
)]
pub(crate) async fn rebuild(#[state] log: &Log, index: u32) -> Result<(), SoakError> {
    let version = log.version(index).await?;
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    Ok(log.rebuilt(index, version).await?)
}

/// A job of a list that fails, and is resumed.
#[distributed_lock(key = "item:<list>:<job>", on_conflict = "queue")]
pub(crate) async fn list_item(#[state] log: &Log, list: u32, job: u32, _padding: String) -> Result<(), SoakError> {
    Ok(log.list_job_ran(list, job).await?)
}
