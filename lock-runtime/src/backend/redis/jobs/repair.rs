//! Drives the repair of a queue after an eviction; see `repair.lua`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::sync::Mutex;
use uuid::Uuid;

use super::reply::repair_status;
use crate::backend::redis::client::script::ScriptCall;
use crate::backend::redis::client::topology::Topology;
use crate::backend::{BackendError, BackendResult};
use crate::background::runtime::{BackgroundRuntime, Deadline};

/// So that a distant server idles less. A request for a lock waits behind at most this many.
const STEPS_PER_ROUND_TRIP: usize = 4;
/// Leaves a caller the time for a new connection.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// While another client repairs.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a script did not run its operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RepairStatus {
    /// It made a step, and more are needed.
    Advanced,
    /// It did nothing: the steps are left to another request.
    Busy,
}

/// One task repairs for all callers of a store, and goes on after their timeouts.
pub(super) struct Repair {
    /// Identifies this store to the server, which lets one client repair at a time. A new task keeps it, so that it need not wait for
    /// the turn of the old one to expire.
    client: Uuid,
    /// The task holds the mutex while it runs. It leaves a failure there that no retry changes.
    failure: Arc<Mutex<Option<BackendError>>>,
}

impl Repair {
    pub(super) fn new() -> Self {
        Self {
            client: Uuid::new_v4(),
            failure: Arc::default(),
        }
    }

    /// Waits until the repair has ended, or has failed for the moment; then the caller retries its operation. If no task repairs yet,
    /// starts one that sends `step` to the server of `key`. Cancel safe.
    pub(super) async fn wait(
        &self,
        servers: &Arc<Topology>,
        key: &str,
        step: ScriptCall,
        deadline: &Deadline,
    ) -> BackendResult<()> {
        if let Ok(mut failure) = Arc::clone(&self.failure).try_lock_owned() {
            let (servers, key, step) = (Arc::clone(servers), key.to_owned(), step.arg(self.client.to_string()));
            let background = Arc::downgrade(deadline.runtime());
            deadline.runtime().spawn(async move {
                let repaired = repair(&servers, &key, &step, &background).await;
                *failure = repaired.err().filter(|failure| failure.kind.is_final());
            });
        }
        match deadline.limit(self.failure.lock()).await {
            Ok(failure) => failure.as_ref().map_or(Ok(()), |failure| Err(failure.without_source())),
            Err(_) => Err(BackendError::transient(
                "Redis has evicted a part of the queue, and its repair is not complete yet; try again, and set \
                 `maxmemory-policy noeviction`",
            )),
        }
    }
}

/// `background` is weak, so that the task ends with its manager.
async fn repair(
    servers: &Topology,
    key: &str,
    step: &ScriptCall,
    background: &Weak<BackgroundRuntime>,
) -> BackendResult<()> {
    while let Some(background) = background.upgrade() {
        let deadline = Deadline::after(&background, STEP_TIMEOUT);
        let steps = (0..STEPS_PER_ROUND_TRIP).map(|_| servers.run(key, step, None, &deadline));
        match try_join_all(steps).await?.last().and_then(repair_status) {
            None => break,
            Some(RepairStatus::Advanced) => {}
            Some(RepairStatus::Busy) => background.sleep(POLL_INTERVAL).await,
        }
    }
    Ok(())
}
