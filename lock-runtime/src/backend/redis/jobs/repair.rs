//! Drives the repair of a queue after an eviction; see `repair.lua`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::sync::Mutex;

use super::super::super::Failure;
use super::super::script_routing::Topology;
use super::super::scripts::ScriptCall;
use super::reply::repair_status;
use crate::background::runtime::{BackgroundRuntime, Deadline};

/// So that a distant server does not idle between two steps. A request for a lock waits behind at most this many.
const STEPS_IN_FLIGHT: usize = 4;
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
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
#[derive(Default)]
pub(super) struct Repair {
    /// The task holds the mutex while it runs, and leaves its failure there.
    failure: Arc<Mutex<Option<Failure>>>,
}

impl Repair {
    /// Waits until the queue on the server of `key` is intact. Starts the task, which repeats `step`, unless it runs. Cancel safe.
    pub(super) async fn wait(
        &self,
        servers: &Arc<Topology>,
        key: &str,
        step: impl FnOnce() -> ScriptCall,
        deadline: &Deadline,
    ) -> Result<(), Failure> {
        if let Ok(mut failure) = Arc::clone(&self.failure).try_lock_owned() {
            let (servers, key, step) = (Arc::clone(servers), key.to_owned(), step());
            let background = Arc::clone(deadline.runtime());
            deadline.runtime().spawn(async move {
                let steps = (0..STEPS_IN_FLIGHT).map(|_| repeat(&servers, &key, &step, &background));
                *failure = try_join_all(steps).await.err();
            });
        }
        match deadline.limit(self.failure.lock()).await {
            Ok(failure) => failure.as_ref().map_or(Ok(()), |failure| Err(failure.without_source())),
            Err(_) => Err(Failure::transient(
                "Redis has evicted a part of the queue, and its repair is not complete yet; try again, and set \
                 `maxmemory-policy noeviction`",
            )),
        }
    }
}

async fn repeat(
    servers: &Topology,
    key: &str,
    step: &ScriptCall,
    background: &Arc<BackgroundRuntime>,
) -> Result<(), Failure> {
    loop {
        let deadline = Deadline::after(background, STEP_TIMEOUT);
        match repair_status(&servers.run(key, step, None, &deadline).await?) {
            None => return Ok(()),
            Some(RepairStatus::Advanced) => {}
            Some(RepairStatus::Busy) => background.sleep(POLL_INTERVAL).await,
        }
    }
}
