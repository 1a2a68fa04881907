//! The locked function. The web replicas call it, and the worker runs the same function for jobs.

use std::fmt;
use std::time::Duration;

use lock_examples::Replica;
use lock_runtime::jobs::Outcome;
use lock_runtime::{LockError, distributed_lock};
use serde_derive::{Deserialize, Serialize};
use tokio::time::sleep;

const WORK: Duration = Duration::from_millis(400);
/// The lock key of the shop's only wrapping table.
pub(crate) const TABLE: &str = "wrapping-table";

/// The change that a request asks for. It is stored as JSON if a job is enqueued.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Change {
    Pack,
    Note(String),
    Wrap { colour: String },
    Address(String),
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pack => write!(f, "pack"),
            Self::Note(note) => write!(f, "note \"{note}\""),
            Self::Wrap { colour } => write!(f, "wrap in {colour}"),
            Self::Address(address) => write!(f, "send to {address}"),
        }
    }
}

#[derive(Debug)]
pub(crate) enum ShopError {
    Lock(LockError),
    NoSuchAddress,
}

impl fmt::Display for ShopError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lock(error) => error.fmt(f),
            Self::NoSuchAddress => write!(f, "there is no such address"),
        }
    }
}

impl std::error::Error for ShopError {}

impl From<LockError> for ShopError {
    fn from(error: LockError) -> Self {
        Self::Lock(error)
    }
}

/// A job runs again if its worker dies, so this function must be idempotent.
///
/// An error causes a retry, so real code should return `Ok` if a retry cannot help. This example
/// returns an error anyway, to show a dead letter.
#[distributed_lock(
    key = "order:<order>",
    ttl = "2s",
    on_conflict = "queue",
    delay = "200ms",
    attempts = 5,
    manager = who.locks
)]
pub(crate) async fn change(#[state] who: &Replica, order: u64, change: Change) -> Result<Outcome<()>, ShopError> {
    who.says(format_args!("has order {order}, begins: {change}"));
    match change {
        Change::Wrap { .. } => {
            who.locks
                .lock(TABLE)
                .ttl(Duration::from_secs(2))
                .run(sleep(WORK))
                .await?
        }
        _ => sleep(WORK).await,
    }
    if let Change::Address(address) = &change
        && address.contains("Nowhere")
    {
        return Err(ShopError::NoSuchAddress);
    }
    who.says(format_args!("is done with it: {change}"));
    Ok(Outcome::Done(()))
}
