//! Drives the repair of a queue after an eviction; see `repair.lua`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::try_join_all;

use super::RedisJobBackend;
use super::reply::{RepairStatus, repair_status};
use super::scripts::REPAIR;
use crate::backend::redis::master::script_call::ScriptCall;
use crate::backend::redis::topology::Topology;
use crate::backend::{Away, BackendError, BackendResult};
use crate::background::runtime::{BackgroundRuntime, Deadline};

/// How many repair script calls are pipelined, to hide network latency. The number is small,
/// because lock requests on the same connection must wait for these calls.
const STEPS_PER_ROUND_TRIP: usize = 4;
/// The timeout for repair script calls. It is short, to leave time for a retry if the connection is
/// dead.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to poll while another client is repairing.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl RedisJobBackend {
    /// Starts the queue repair if needed, and waits for it. The repair continues even if the caller
    /// times out. `Ok` means that the caller should retry its operation. Cancel safe.
    pub(super) async fn wait_for_repair(&self, deadline: &Deadline) -> BackendResult<()> {
        if let Ok(mut failure) = Arc::clone(&self.repair_failure).try_lock_owned() {
            let servers = Arc::clone(&self.servers);
            let key = self.keys[0].clone();
            let step = self.call(&REPAIR).arg(self.repair_id.to_string());
            let background = Arc::downgrade(deadline.runtime());
            deadline.runtime().spawn(async move {
                let repaired = repair(&servers, &key, &step, &background).await;
                *failure = repaired.err().filter(|failure| failure.kind.is_final());
            });
        }
        match deadline.limit(self.repair_failure.lock()).await {
            Ok(failure) => failure.as_ref().map_or(Ok(()), |failure| Err(failure.without_source())),
            Err(_) => Err(BackendError::transient(
                Away::No,
                "the job queue is being repaired because Redis evicted some of its keys; retry later, and set \
                 `maxmemory-policy noeviction` on the server",
            )),
        }
    }
}

/// Repeats the repair script `step` until the queue is repaired or the manager is dropped.
async fn repair(
    servers: &Topology,
    key: &str,
    step: &ScriptCall,
    background: &Weak<BackgroundRuntime>,
) -> BackendResult<()> {
    while let Some(background) = background.upgrade() {
        let deadline = Deadline::after(&background, STEP_TIMEOUT);
        let steps = (0..STEPS_PER_ROUND_TRIP).map(|_| servers.run(key, step, &deadline));
        match try_join_all(steps).await?.last().and_then(repair_status) {
            None => break,
            Some(RepairStatus::Advanced) => {}
            Some(RepairStatus::Busy) => background.sleep(POLL_INTERVAL).await,
        }
    }
    Ok(())
}
